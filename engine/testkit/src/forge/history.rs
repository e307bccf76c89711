//! Random branching histories that include invalid changes.
//!
//! The *genesis* is the implicit root of every history, and a *chunk* is an encoded change. An actor is *bound* to the
//! node whose id it begins with.

use std::collections::BTreeMap;

use bytes::Bytes;
use knot_engine::documents::{
    ACTOR_BYTES, Actor, AutomergeDocument, ChangeHeader, Document, DocumentId, ModelDocument,
};
use knot_engine::{ChangeHash, NodeId};

use super::{Content, Draft, encode, unbound};
use crate::draw::Draw;
use crate::{Backend, rules};

/// Few, so that one author often writes on two branches.
const AUTHORS: u8 = 3;
const CHANGES_MAX: usize = 40;
const INVALID_PER_MILLE: u64 = 300;
const KEYS: u64 = 4;

/// The changes that a hostile node has written to one document, on which it drafts more.
#[derive(Debug)]
pub struct ForgedHistory {
    genesis: ChangeHash,
    authors: Vec<Actor>,
    headers: Vec<ChangeHeader>,
    chunks: Vec<Bytes>,
}

/// Sets one or two of four fields, so that changes often collide.
pub fn writes(draw: &mut Draw) -> Content {
    let count = 1 + draw.index(2);
    Content::Writes((0..count).map(|_| (format!("k{}", draw.between(0, KEYS)), draw.between(0, 1_000))).collect())
}

/// An actor that is bound to node `me`. `number` and the first bytes of `drawn` tell its actors apart.
pub fn actor(me: NodeId, number: u8, drawn: &[u8]) -> Actor {
    let mut bytes = me.0.to_vec();
    bytes.push(number);
    bytes.extend(drawn.iter().copied().chain(std::iter::repeat(0)).take(ACTOR_BYTES - bytes.len()));
    Actor(bytes.into())
}

impl ForgedHistory {
    /// An empty history with three authors, all bound to `me`.
    pub fn new(kind: Backend, id: &DocumentId, me: NodeId) -> Self {
        let authors = (0..AUTHORS).map(|number| actor(me, number, id.key().as_bytes())).collect();
        Self { genesis: genesis_of(kind, id), authors, headers: Vec::new(), chunks: Vec::new() }
    }

    /// The hash on which the document's first changes depend.
    pub fn genesis(&self) -> ChangeHash {
        self.genesis
    }

    /// The encoded changes, in the order in which they were added.
    pub fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// Makes a change available as a parent. The history ignores changes after the 40th.
    pub fn add(&mut self, header: ChangeHeader, chunk: Bytes) {
        if self.headers.len() < CHANGES_MAX {
            self.headers.push(header);
            self.chunks.push(chunk);
        }
    }

    /// The next change, with random parents and author.
    pub fn draft(&self, draw: &mut Draw, me: NodeId) -> Draft {
        let mut deps: Vec<ChangeHash> = (0..1 + draw.index(2)).map(|_| self.recent_change(draw)).collect();
        let actor = draw.pick(&self.authors).clone();

        // A valid change depends directly on its author's previous change.
        let all: BTreeMap<ChangeHash, ChangeHeader> =
            self.headers.iter().map(|header| (header.hash, header.clone())).collect();
        let before = rules::ancestors(&all, &deps);
        let by_actor = || before.iter().filter_map(|hash| all.get(hash)).filter(|header| header.actor == actor);
        let last = by_actor().max_by_key(|header| header.seq);
        let before_last = last.and_then(|last| by_actor().find(|header| header.seq + 1 == last.seq));
        deps.extend(last.map(|last| last.hash));

        let last_op = deps.iter().filter_map(|dep| all.get(dep)).map(rules::last_op).max().unwrap_or(0);
        let seq = last.map_or(1, |last| last.seq.saturating_add(1));
        let start_op = last_op.saturating_add(1);
        let content = self.content(draw);
        let draft = Draft { deps, actor, seq, start_op, content };
        if !draw.chance(INVALID_PER_MILLE) {
            return draft;
        }

        let mut forbidden = forbidden(draw, me, draft);
        // Make the reused sequence number its only flaw.
        if forbidden.seq + 1 == seq && draw.chance(500) {
            forbidden.deps.extend(before_last.map(|header| header.hash));
        }
        forbidden
    }

    /// Encodes a draft, unless its content would not apply.
    pub fn write(&self, draw: &mut Draw, kind: Backend, me: NodeId) -> Option<Bytes> {
        self.write_any(draw, kind, me).filter(|(_, applies)| *applies).map(|(chunk, _)| chunk)
    }

    /// Encodes a draft and returns whether its content applies.
    pub fn write_any(&self, draw: &mut Draw, kind: Backend, me: NodeId) -> Option<(Bytes, bool)> {
        let draft = self.draft(draw, me);
        let applies = !matches!(draft.content, Content::Into(..));
        encode(kind, &draft).map(|chunk| (chunk, applies))
    }

    /// Picks one of the six latest changes, or the genesis if the history is too short.
    fn recent_change(&self, draw: &mut Draw) -> ChangeHash {
        let back = 1 + draw.index(6);
        let index = self.headers.len().checked_sub(back);
        index.and_then(|index| self.headers.get(index)).map_or(self.genesis, |header| header.hash)
    }

    fn content(&self, draw: &mut Draw) -> Content {
        match draw.index(10) {
            0 | 1 => Content::Delete,
            2 if draw.chance(500) => Content::Into(1 + draw.between(0, 3), draw.pick(&self.authors).clone()),
            _ => writes(draw),
        }
    }
}

/// Alters one field of `draft` in order to break a validation rule.
fn forbidden(draw: &mut Draw, me: NodeId, draft: Draft) -> Draft {
    let seq = draft.seq;
    let start_op = draft.start_op;
    match draw.index(8) {
        0 => Draft { seq: seq + 1, ..draft },
        1 => Draft { seq: seq - 1, ..draft },
        2 => Draft { seq: u64::from(u32::MAX), ..draft },
        3 => Draft { start_op: start_op + 1, ..draft },
        4 => Draft { start_op: (start_op - 1).max(1), ..draft },
        // Would exhaust the operation counter for descendants.
        5 => Draft { start_op: 1 << 31, ..draft },
        6 => {
            let unknown = actor(me, u8::MAX, &draw.bytes());
            Draft { content: Content::Into(1, unknown), ..draft }
        }
        _ => Draft { actor: unbound(draw.bytes()), ..draft },
    }
}

/// The hash of the document's genesis, which differs between the backends.
pub fn genesis_of(kind: Backend, document: &DocumentId) -> ChangeHash {
    match kind {
        Backend::Model => ModelDocument::genesis_hash(document),
        Backend::Automerge => AutomergeDocument::genesis_hash(document),
    }
}
