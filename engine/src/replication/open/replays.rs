//! Tells a causal token whether a change that the log lacks was [replayed](crate::replication::recovery::replay).
//!
//! Only the content records replays. The answer is kept with the log, so that a waiting token loads the content once
//! for each state of the document.
//!
//! The *log* is the metadata of the changes, and is cheap to load. The *content* is the result of applying them.

use super::Documents;
use super::document::OpenDocument;
use super::queue::Waiter;
use crate::documents::{Actor, Document};
use crate::replication::store::batch::Origin;
use crate::replication::store::records::DocKey;

/// The replays that a document's content has recorded.
#[derive(Debug)]
pub(super) struct Replays {
    /// The length of the log that the content reflected.
    changes: usize,
    /// The last replayed sequence number of each actor.
    until: Vec<(Actor, u64)>,
}

impl<D: Document> Documents<D> {
    /// The replays within the first `durable` changes, as far as they are known.
    pub(crate) fn replayed(&self, key: &DocKey, durable: usize) -> &[(Actor, u64)] {
        let replays = self.cache.get(key).and_then(|open| open.replays.as_deref());
        replays.filter(|replays| replays.changes <= durable).map_or(&[], |replays| &replays.until)
    }

    /// Queues a look at the content if the last one is outdated. Returns whether it did.
    pub(crate) fn want_replays(&mut self, key: DocKey, durable: usize) -> bool {
        let Some(open) = self.cache.get(&key) else { return false };
        let is_current = open.replays.as_ref().is_some_and(|replays| replays.changes >= durable);
        if is_current || open.waiters.iter().any(|waiter| matches!(waiter, Waiter::NoteReplays)) {
            return false;
        }

        let id = open.id.clone();
        self.push_waiter(key, &id, Waiter::NoteReplays);
        true
    }

    /// Queues a look at the content of a deleted document that may record replays. An untrimmed document records them
    /// only if a replay has created it. For such a document, only the server that first stores the delete looks, on
    /// behalf of the cluster.
    pub(crate) fn want_replays_of_tombstone(&mut self, key: DocKey, origin: Origin) {
        let Some(record) = self.cache.get(&key).and_then(|open| open.record.as_ref()) else { return };
        let is_first_server = matches!(origin, Origin::Here | Origin::Leaf);
        let is_trimmed = record.base.changes > 0;
        if record.deleted && (is_first_server || is_trimmed) {
            let changes = record.changes as usize;
            self.want_replays(key, changes);
        }
    }

    /// The last replayed sequence number of each actor. The list is empty if the content is not in memory.
    pub(crate) fn replayed_in_content(&mut self, key: &DocKey) -> Vec<(Actor, u64)> {
        self.content(key).map(|document| document.replayed()).unwrap_or_default()
    }

    /// The replayed actors that have no change in the log. The list is empty unless the document is deleted.
    pub(crate) fn replayed_of_tombstone(&self, key: &DocKey) -> Vec<Actor> {
        let Some(OpenDocument { record: Some(record), log: Some(log), replays: Some(replays), .. }) =
            self.cache.get(key)
        else {
            return Vec::new();
        };
        if !record.deleted {
            return Vec::new();
        }

        let unknown = replays.until.iter().filter(|(actor, _)| log.greatest_seq(actor) == 0);
        unknown.map(|(actor, _)| actor.clone()).collect()
    }

    /// Serves [`Waiter::NoteReplays`].
    pub(crate) fn note_replays(&mut self, key: &DocKey) {
        let Some(open) = self.cache.get_mut(key) else { return };
        let changes = open.log.as_ref().map_or(0, |log| log.len());
        open.replays = open.content_mut().map(|document| Box::new(Replays { changes, until: document.replayed() }));
    }
}
