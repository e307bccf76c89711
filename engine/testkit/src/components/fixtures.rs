//! Generated documents for the checks.

use bytes::Bytes;
use knot_engine::documents::{Actor, Authored, Document, DocumentId, Edit, ModelDocument, Scope};
use knot_engine::{Boot, ChangeHash, NodeId, Wall};
use serde_json::{Value, json};

use crate::Backend;
use crate::draw::Draw;
use crate::forge::ForgedHistory;
use crate::rules::Changes;

/// The id of a test document: in `zone`, or else global.
pub(super) fn note(zone: Option<&str>, key: &str) -> DocumentId {
    crate::id(zone.map_or(Scope::Global, |zone| Scope::Zone(zone.into())), key)
}

/// The history of one document.
pub(super) struct Generated {
    pub(super) id: DocumentId,
    /// The headers of the changes, by hash.
    pub(super) changes: Changes,
    /// The encoded changes, in causal order.
    pub(super) chunks: Vec<Bytes>,
}

impl Generated {
    /// Draws `count` changes, including invalid ones, on random branches. Keeps at least one.
    pub(super) fn new(draw: &mut Draw, target: &DocumentId, count: usize) -> Self {
        let author = NodeId(draw.bytes()[..16].try_into().expect("16 bytes"));
        let mut history = ForgedHistory::new(Backend::Model, target, author);
        let mut changes = Changes::new();
        let mut chunks = Vec::new();
        let mut drawn = 0;
        while drawn < count || chunks.is_empty() {
            drawn += 1;
            let Some(chunk) = history.write(draw, Backend::Model, author) else { continue };
            let header = ModelDocument::header(&chunk).expect("it is a change");
            if changes.insert(header.hash, header.clone()).is_none() {
                history.add(header, chunk.clone());
                chunks.push(chunk);
            }
        }
        Self { id: target.clone(), changes, chunks }
    }

    /// Valid changes by two concurrent authors.
    pub(super) fn by_two(draw: &mut Draw, target: &DocumentId, count: usize) -> Self {
        let id = target.clone();
        let mut authors = [1, 2].map(|number| {
            let actor = Actor::new(NodeId([number; 16]), &Boot([number; 16]), &id, 0);
            let is_new = true;
            (actor, ModelDocument::new(&id), is_new)
        });
        let mut changes = Changes::new();
        let mut chunks = Vec::new();
        for number in 0..count {
            let (actor, document, is_new) = &mut authors[draw.index(2)];
            let edit = Edit::MergePatch(json!({ "k": number }));
            let made = document.edit(actor, &edit, std::mem::take(is_new), Wall(1)).expect("it is an object");
            let Authored { chunk, header } = made.expect("no number comes twice");
            changes.insert(header.hash, header);
            chunks.push(chunk);
        }
        Self { id, changes, chunks }
    }
}

pub(super) fn value_of(id: &DocumentId, chunks: &[Bytes]) -> Result<Value, String> {
    let mut document = ModelDocument::new(id);
    document.apply(chunks).map_err(|why| format!("replay failed: {why}"))?;
    Ok(document.value())
}

/// The hash of an encoded change, or all zeros if it is malformed.
pub(super) fn hash_of(chunk: &Bytes) -> ChangeHash {
    ModelDocument::header(chunk).map_or(ChangeHash([0; 32]), |header| header.hash)
}
