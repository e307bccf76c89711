//! Writes and checks the first changes of many small documents, without building any of them.
//!
//! Both are pure functions that can run on any thread, and leave little to the engine's task:
//!
//! | The change is | Off the engine's task | On it |
//! |---|---|---|
//! | local | [`Creations::push`] encodes the operations and the JSON | [`Sealer`] adds the actor, and hashes |
//! | a peer's | [`CreationChecker`] hashes and verifies it, and writes the JSON | nothing |

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use knot_json::{Exact, Flat};
use serde_json::{Map, Value};

use super::format::{Author, Encoded, FirstEnvelope, Operations, chunk, genesis};
use super::state::single;
use crate::documents::gate::UNKNOWN_TIME;
use crate::documents::{DocumentId, Edit, Editor, JSON_DEPTH_MAX, Lifetime, Scope, json, lifetime};
use crate::identity::ChangeHash;
use crate::time::Wall;

/// A document with more JSON, or a larger change, is built by a job. Its value is not stored with its change.
const BYTES_MAX: usize = 16 << 10;
/// The engine's task encodes a single document, which takes about 0.1 ms with this many fields and elements.
const NODES_MAX: usize = 2_048;

/// PUTs of small documents in one collection, in the form in which the engine can store them if they are new.
#[derive(Debug)]
pub struct Creations {
    scope: Scope,
    collection: Arc<str>,
    documents: Vec<Creation>,
    /// The columns and the JSON of all documents.
    bytes: Vec<u8>,
}

/// One of the [`Creations`].
#[derive(Debug)]
pub(crate) struct Creation {
    pub(crate) id: DocumentId,
    /// The number of its fields and elements.
    pub(crate) nodes: usize,
    pub(crate) stored: Stored,
    genesis: ChangeHash,
    columns: Range<usize>,
    json: Range<usize>,
}

/// What the driver has found in its store under the name of a [`Creation`].
#[derive(Debug)]
pub(crate) enum Stored {
    Unknown,
    /// At this index position, the document had the same JSON, and no conflicts.
    Same(u64),
    /// The document has another value. This is the new one, parsed for an ordinary edit.
    Other(Box<Value>),
}

/// Turns creations into changes that have one time and message.
#[derive(Debug)]
pub(crate) struct Sealer(FirstEnvelope);

/// A peer's first change of a document. The gate admits it, and a trial would accept it.
#[derive(Clone, Debug)]
pub(crate) struct CheckedCreation {
    pub(crate) hash: ChangeHash,
    pub(crate) actor: Author,
    pub(crate) wall: Wall,
    pub(crate) lifetime: Option<Lifetime>,
    json: Range<usize>,
}

/// Checks the first changes of a peer, and keeps their JSON.
#[derive(Debug, Default)]
pub(crate) struct CreationChecker {
    json: Vec<u8>,
    scratch: Flat,
}

impl Creations {
    /// Begins without documents.
    #[must_use]
    pub fn new(scope: Scope, collection: &str) -> Self {
        Self { scope, collection: collection.into(), documents: Vec::new(), bytes: Vec::new() }
    }

    /// The creation that an edit amounts to if its document is new. `None` unless that is small and valid.
    pub(crate) fn from_edit(id: &DocumentId, edit: &Edit) -> Option<Self> {
        let mut flat = Flat::default();
        let mut copy = |value: &Value| flat.copy(value, JSON_DEPTH_MAX, BYTES_MAX);
        let is_copied = match edit {
            Edit::Put(value) => copy(value),
            // The first copy bounds the work of the merge.
            Edit::MergePatch(patch) => copy(patch) && copy(&json::merged(Map::new().into(), patch)),
            Edit::JsonPatch(_) | Edit::Increment { .. } | Edit::Delete => false,
        };

        let (scope, collection, _) = id.clone().into_parts();
        let mut creations = Self { scope, collection, documents: Vec::with_capacity(1), bytes: Vec::new() };
        (is_copied && creations.push_document(id.clone(), &flat)).then_some(creations)
    }

    /// Adds a document. Returns false if its name is invalid, or its value is large or too deep. An ordinary edit then
    /// writes it, or tells what is wrong.
    pub fn push(&mut self, key: &str, value: &Flat) -> bool {
        let id = DocumentId::from_parts(self.scope.clone(), self.collection.clone(), key.into());
        id.check().is_ok() && self.push_document(id, value)
    }

    /// The number of documents.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.documents.len()
    }

    /// Whether there are no documents.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.documents.is_empty()
    }

    /// The documents, in order.
    pub fn ids(&self) -> impl DoubleEndedIterator<Item = &DocumentId> + ExactSizeIterator + Clone {
        self.documents.iter().map(|creation| &creation.id)
    }

    /// Notes that the document at `index` had the stored value `json` at the index position `sequence`. If that is the
    /// same value, the engine need not load the document.
    pub fn compare(&mut self, index: usize, json: &[u8], sequence: u64, is_conflict_free: bool) {
        let creation = &self.documents[index];
        let is_same = is_conflict_free && json == self.json(creation);
        self.documents[index].stored =
            if is_same { Stored::Same(sequence) } else { Stored::Other(Box::new(self.parse(creation))) };
    }

    /// How many documents [`Creations::compare`] has found with another value.
    #[must_use]
    pub fn count_differing(&self) -> usize {
        self.documents.iter().filter(|creation| matches!(creation.stored, Stored::Other(_))).count()
    }

    /// The values of the documents, in order. Each is parsed anew.
    pub fn values(&self) -> impl Iterator<Item = Value> {
        self.documents.iter().map(|creation| self.parse(creation))
    }

    /// The ordinary edit for the document at `index`.
    pub(crate) fn take_edit(&mut self, index: usize) -> (DocumentId, Edit) {
        let stored = std::mem::replace(&mut self.documents[index].stored, Stored::Unknown);
        let creation = &self.documents[index];
        let value = if let Stored::Other(value) = stored { *value } else { self.parse(creation) };
        (creation.id.clone(), Edit::Put(value))
    }

    pub(crate) fn documents(&self) -> &[Creation] {
        &self.documents
    }

    /// The size of the columns and the JSON of all documents.
    pub(crate) const fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn json(&self, creation: &Creation) -> &[u8] {
        &self.bytes[creation.json.clone()]
    }

    fn parse(&self, creation: &Creation) -> Value {
        let Exact(value) = serde_json::from_slice(self.json(creation)).expect("this is the JSON of a valid document");
        value
    }

    fn push_document(&mut self, id: DocumentId, value: &Flat) -> bool {
        if value.nodes() > NODES_MAX || !value.has_depth_within(JSON_DEPTH_MAX) {
            return false;
        }
        let Ok(operations) = Operations::from_creation(value) else { return false };

        let start = self.bytes.len();
        value.write_json(&mut self.bytes);
        let json = start..self.bytes.len();
        operations.write_columns(&mut self.bytes);
        let columns = json.end..self.bytes.len();
        if json.len().max(columns.len()) > BYTES_MAX {
            self.bytes.truncate(start);
            return false;
        }

        let genesis = genesis(&id);
        self.documents.push(Creation { id, nodes: value.nodes(), stored: Stored::Unknown, genesis, columns, json });
        true
    }
}

impl Sealer {
    /// The arguments are those of a [`Signature`](crate::documents::Signature).
    pub(crate) fn new(wall: Wall, editor: Option<&Editor>, lifetime: Option<Lifetime>, keeps_deadline: bool) -> Self {
        Self(FirstEnvelope::new(wall, &lifetime::message(lifetime, keeps_deadline, editor).unwrap_or_default()))
    }

    /// Appends the change of one of `all`, and returns its hash.
    pub(crate) fn append(&self, out: &mut Vec<u8>, all: &Creations, creation: &Creation, actor: &Author) -> ChangeHash {
        self.0.append(out, &creation.genesis, actor, &all.bytes[creation.columns.clone()])
    }
}

impl CreationChecker {
    /// `None` means nothing: the gate and a trial must judge the change.
    pub(crate) fn check(&mut self, id: &DocumentId, change: &[u8]) -> Option<CheckedCreation> {
        if change.len() > BYTES_MAX {
            return None;
        }
        let start = self.json.len();
        let checked = catch_unwind(AssertUnwindSafe(|| self.check_and_write(id, change))).ok().flatten();
        if checked.is_none() {
            self.json.truncate(start);
        }
        checked
    }

    /// The size of the JSON of all checked creations.
    pub(crate) const fn size_bytes(&self) -> usize {
        self.json.len()
    }

    pub(crate) fn json(&self, creation: &CheckedCreation) -> &[u8] {
        &self.json[creation.json.clone()]
    }

    fn check_and_write(&mut self, id: &DocumentId, change: &[u8]) -> Option<CheckedCreation> {
        /// Field names can repeat, so a small change can have a large value. A window must not expand without limit.
        const JSON_BYTES_MAX: usize = 4 * BYTES_MAX;

        let encoded = Encoded::read(change)?;
        let start = self.json.len();
        single::write_first_json(&encoded, &mut self.scratch, &mut self.json)?;
        let json = start..self.json.len();

        let hash = chunk::hash(change);
        let follows_genesis = encoded.deps == [genesis(id).0];
        let is_usual = encoded.wall != UNKNOWN_TIME && json.len() <= JSON_BYTES_MAX;
        if !chunk::has_checksum(change, hash) || !follows_genesis || !is_usual {
            return None;
        }

        let (lifetime, _) = lifetime::split(encoded.message.as_bytes());
        Some(CheckedCreation { hash, actor: encoded.first.author, wall: encoded.wall, lifetime, json })
    }
}
