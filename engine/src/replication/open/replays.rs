//! Remembers which late changes of a document were replayed. The [replay itself](crate::replication::recovery) is
//! elsewhere.
//!
//! A replay is a new change, so the late change never enters the log. Two callers still need to know of it: a causal
//! token that waits for the late change, and a purge, which must also record that change's actor.
//!
//! Only the content has the replay records that name it, and content is costly to load. So the answer is kept beside
//! the log:
//!
//! 1. `want_replays` queues a [`Waiter::NoteReplays`], which loads the content.
//! 2. `note_replays` serves that waiter, and remembers the late changes that the content names.
//! 3. `replayed` answers from that memory. Once the log has grown, `want_replays` renews it.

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
    last_seqs: Vec<(Actor, u64)>,
}

impl<D: Document> Documents<D> {
    /// The replays within the first `durable` changes, as far as they are known.
    pub(crate) fn replayed(&self, key: &DocKey, durable: usize) -> &[(Actor, u64)] {
        let replays = self.cache.get(key).and_then(|open| open.replays.as_deref());
        replays.filter(|replays| replays.changes <= durable).map_or(&[], |replays| &replays.last_seqs)
    }

    /// Asks for a new copy if there is none that reflects the first `durable` changes. Returns whether it has asked.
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

    /// Call after appending a delete, to find the replays before the document is purged.
    ///
    /// Every server checks a trimmed document. An untrimmed one records replays only if a replay has created it, so
    /// only the server that first stores the delete checks it, on behalf of the cluster.
    pub(crate) fn want_replays_of_tombstone(&mut self, key: DocKey, origin: Origin) {
        let Some(record) = self.cache.get(&key).and_then(|open| open.record.as_ref()) else { return };
        let is_first_server = matches!(origin, Origin::Here | Origin::Leaf);
        let is_trimmed = record.base.changes > 0;
        if record.deleted && (is_first_server || is_trimmed) {
            let changes = record.changes as usize;
            self.want_replays(key, changes);
        }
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

        let unknown = replays.last_seqs.iter().filter(|(actor, _)| log.greatest_seq(actor) == 0);
        unknown.map(|(actor, _)| actor.clone()).collect()
    }

    /// Serves [`Waiter::NoteReplays`].
    pub(crate) fn note_replays(&mut self, key: &DocKey) {
        let Some(open) = self.cache.get_mut(key) else { return };
        let changes = open.log.as_ref().map_or(0, |log| log.len());
        open.replays = open.content_mut().map(|document| Box::new(Replays { changes, last_seqs: document.replayed() }));
    }
}
