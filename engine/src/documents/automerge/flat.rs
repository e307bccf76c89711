//! The flat form of a document: its JSON in one array, with the id of each value.
//!
//! Nearly all documents have one head and no conflict. Each field and element then has one live value, and the next
//! change has seen all of them. The *full state* also keeps what only a merge needs, such as overwritten values and the
//! positions of removed elements. The flat form omits that. Eg-walker (Gentle and Kleppmann, EuroSys 2025) makes the
//! same observation.
//!
//! ```text
//!                        a concurrent change, a move, a replay, anything unusual
//!   changes --> flat  ---------------------------------------------------------------> full state
//!                 ^                                                                        |
//!                 '------------- one head and no rival for some changes: flatten ----------'
//! ```
//!
//! **The flat form is only a cache.** For every history, it gives the same values, verdicts and change bytes as the full
//! [state]. It never refuses a change: it declines, and the full state is built from the changes.
//!
//! | Module | Job |
//! |---|---|
//! | [`slots`], [`ids`] | hold the values and their ids |
//! | [`read`] | reads them as JSON |
//! | [`apply`] | applies a change |
//! | [`draft`], [`elements`] | find the values that a request touches |
//! | [`write`](mod@write) | turns those into operations |
//! | [`flatten`] | builds the slots of a full state |
//!
//! A *slot* is one field or element. A *rival* is a value that has lost a conflict. A change's *note* says what its
//! operations mean where Automerge cannot express that, such as a move. *Receipts* are the idempotency keys that the
//! document remembers. A change's *stamp* says what it has seen. A *life* of a document lasts from a creation to its
//! delete, so concurrent creations can leave several.

mod apply;
mod draft;
mod elements;
mod flatten;
mod ids;
mod read;
mod slots;
mod write;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::draft::Draft;
use self::read::Subtree;
use self::slots::Slots;
use super::DELETE_MESSAGE;
use super::encode::{SEQ, START_OP};
use super::history::History;
use super::op::{Author, Id};
use super::retries::{Receipt, Receipts};
use super::rows::Encoded;
use super::state::{self, FullState, Rules};
use super::written::Written;
use crate::documents::json::{self, pointer_tokens};
use crate::documents::lineage::Replayed;
use crate::documents::{ChangeHeader, DOCUMENT_BYTES_MAX, Edit, EditRefused};
use crate::identity::ChangeHash;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Flat {
    history: History,
    slots: Slots,
    receipts: Receipts,
    /// How far the late changes of each author were replayed.
    replayed: BTreeMap<Author, Replayed>,
}

/// An edit with all that its operations depend on.
#[derive(Clone, Copy)]
pub(super) struct FlatEdit<'a> {
    pub(super) edit: &'a Edit,
    pub(super) receipt: Option<&'a Receipt>,
    /// The document is absent or deleted, so the edit starts from an empty object.
    pub(super) recreates: bool,
    /// The id of the first operation.
    pub(super) first: Id,
    /// The fields and elements that the result may have.
    pub(super) nodes_max: usize,
}

impl Flat {
    pub(super) fn new(genesis: ChangeHash) -> Self {
        let (slots, receipts, replayed) = Default::default();
        Self { history: History::new(genesis), slots, receipts, replayed }
    }

    /// Flattens a full state. Returns `None` unless the document exists, and has one head, one life and no rival.
    pub(super) fn of(state: &FullState) -> Option<Self> {
        let FullState { history, receipts, replayed, .. } = state;
        let [head] = &history.head_stamps()[..] else { return None };
        if history.heads().len() != 1 || head.lives.len() != 1 || head.is_delete {
            return None;
        }

        // The flat form has no fields for these three cases.
        let has_base_of_earlier_release = state.may_lack_notes;
        let is_watched_by_replay = state.unkeyed.is_some();
        let may_have_elements_doubled_by_retry = state.repeats.has_unchecked();
        if has_base_of_earlier_release || is_watched_by_replay || may_have_elements_doubled_by_retry {
            return None;
        }

        // A peer's snapshot can claim anything, so verify that the head has seen every value and every change.
        let is_seen = |id: Id| id.counter <= head.progress.last_op && history.sees(&head.clock, id);
        let slots = flatten::slots(state, is_seen)?;
        if !history.has_seen_all(head) {
            return None;
        }
        Some(Self { history: history.clone(), slots, receipts: receipts.clone(), replayed: replayed.clone() })
    }

    pub(super) const fn history(&self) -> &History {
        &self.history
    }

    pub(super) const fn receipts(&self) -> &Receipts {
        &self.receipts
    }

    pub(super) const fn replayed(&self) -> &BTreeMap<Author, Replayed> {
        &self.replayed
    }

    /// Applies an untrusted change, and returns the rules of merging that it was written for.
    ///
    /// `None` declines the change. It may be half applied by then, so the caller must replace this form with a full
    /// state.
    pub(super) fn apply(&mut self, header: &ChangeHeader, chunk: &[u8]) -> Option<Rules> {
        let [head] = self.history.heads() else { return None };
        let change = Encoded::read(chunk)?;
        if !header.deps.contains(head) {
            return None;
        }

        let note = apply::note(&change)?;
        let (stamp, rules) = state::stamp(&self.history, header, note.as_ref())?;
        // Only a full state applies the edits of an earlier release, which have no notes.
        if rules == Rules::Legacy {
            return None;
        }

        let note = note.map(|(_, note)| note);
        apply::change(&mut self.slots, &change, note.as_ref())?;
        self.history.push(header.hash, &header.deps, stamp);
        if let Some((key, edit)) = note.and_then(|note| note.receipt).map(Receipt::hashes) {
            self.receipts.remember(key, edit);
        }
        Some(rules)
    }

    /// The operations of an edit. `None` leaves it to a full state.
    pub(super) fn write(&self, request: &FlatEdit<'_>) -> Option<Result<Written, EditRefused>> {
        let FlatEdit { edit, receipt, recreates, first, nodes_max } = *request;
        let Some(draft) = self.draft(edit, receipt, recreates) else {
            // A JSON Patch often fails at a `test`. The value suffices to find that error, so it needs no full state.
            let (Edit::JsonPatch(patch), false) = (edit, recreates) else { return None };
            return json::json_patch(self.value(), patch).err().map(Err);
        };

        let (written, size) = write::document(self.root(), &draft, first, recreates)?;
        // A merge can exceed the limit. Such a document may still change, as long as it does not grow.
        let nodes_allowed = if recreates { nodes_max } else { nodes_max.max(self.slots.size().nodes) };
        (size.nodes <= nodes_allowed && size.bytes <= DOCUMENT_BYTES_MAX).then_some(Ok(written))
    }

    /// Whether [`Flat::write`] can decide on the edit, if the result is within the limits.
    pub(super) fn takes(&self, edit: &Edit, recreates: bool) -> bool {
        self.draft(edit, None, recreates).is_some()
    }

    /// The number of fields and elements, and their size in bytes.
    pub(super) const fn size(&self) -> (usize, usize) {
        (self.slots.size().nodes, self.slots.size().bytes)
    }

    pub(super) fn value(&self) -> Value {
        self.root().value()
    }

    pub(super) fn value_at(&self, pointer: &str) -> Option<Value> {
        pointer_tokens(pointer)?.iter().try_fold(self.root(), |parent, token| parent.child(token)).map(Subtree::value)
    }

    pub(super) fn json(&self) -> Vec<u8> {
        read::json(&self.slots)
    }

    /// Its JSON has at least this many bytes.
    pub(super) fn json_bytes_min(&self) -> usize {
        /// One character, and a comma or bracket.
        const NODE_BYTES_MIN: usize = 2;

        // `size.bytes` charges a fixed size for a scalar, whose JSON may be shorter. Any node may be such a scalar.
        let size = self.slots.size();
        let text_bytes_min = size.bytes.saturating_sub(slots::SCALAR_BYTES * size.nodes);
        text_bytes_min + NODE_BYTES_MIN * size.nodes
    }

    /// The approximate bytes in memory.
    pub(super) fn weight(&self) -> usize {
        const REPLAYED_BYTES: usize = 120;
        self.history.weight() + self.slots.weight() + self.receipts.weight() + self.replayed.len() * REPLAYED_BYTES
    }

    /// Finds the values that the edit touches. `None` if the flat form declines the edit.
    fn draft<'a>(&self, edit: &'a Edit, receipt: Option<&Receipt>, recreates: bool) -> Option<Draft<'a>> {
        if recreates { draft::recreation(self.root(), edit) } else { draft::of(self.root(), edit, receipt) }
    }

    const fn root(&self) -> Subtree<'_> {
        Subtree::root(&self.slots)
    }
}

/// Whether a flat form may take the change, judged without its document.
///
/// That excludes a replay, and a change that overwrites values without a valid note.
pub(super) fn is_ordinary(chunk: &[u8]) -> bool {
    Encoded::read(chunk).is_some_and(|change| apply::note(&change).is_some())
}

/// The JSON of the document that consists of this change. It must follow the genesis, which is not checked.
pub(super) fn first_json(chunk: &[u8]) -> Option<Vec<u8>> {
    let change = Encoded::read(chunk)?;
    // A first change has one dependency, and the initial sequence number and operation counter.
    let is_first = (change.deps, change.seq, u64::from(change.first.counter)) == (1, SEQ, START_OP);
    if !is_first || change.refers_to_others() || change.message == DELETE_MESSAGE {
        return None;
    }

    let note = apply::note(&change)?.map(|(_, note)| note);
    let mut slots = Slots::default();
    apply::change(&mut slots, &change, note.as_ref())?;
    Some(read::json(&slots))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;

    use super::*;
    use crate::documents::{ACTOR_BYTES, Actor, AutomergeDocument, Document, DocumentId, Scope};
    use crate::time::Wall;

    #[test]
    fn a_document_above_the_limit_stays_flat_unless_it_grows() {
        let mut document = AutomergeDocument::new(&DocumentId::new(Scope::Global, "notes", "first").unwrap());
        let author = [1; ACTOR_BYTES];
        let creation = Edit::Put(json!({"a": 1, "b": 2}));
        document.edit(&Actor(Bytes::copy_from_slice(&author)), &creation, true, Wall(0)).unwrap();
        let flat = document.built.flat().unwrap();
        let is_written = |patch: Value, recreates| {
            let (edit, first) = (&Edit::MergePatch(patch), Id { counter: 3, author });
            flat.write(&FlatEdit { edit, receipt: None, recreates, first, nodes_max: 1 }).is_some()
        };
        assert!(is_written(json!({"a": 3}), false));
        assert!(!is_written(json!({"c": 3}), false) && !is_written(json!({"a": 3, "b": 4}), true));
    }
}
