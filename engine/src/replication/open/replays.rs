//! Tells a causal token whether a change that the log lacks was [replayed](crate::replication::recovery::replay).
//!
//! Only the content records replays. The answer is kept with the log, so that a waiting token loads the content once
//! for each state of the document.

use super::Documents;
use super::queue::Waiter;
use crate::documents::{Actor, Document};
use crate::replication::store::batch::Origin;
use crate::replication::store::records::DocKey;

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
        let is_due = open.replays.as_ref().is_none_or(|replays| replays.changes < durable)
            && !open.waiters.iter().any(|waiter| matches!(waiter, Waiter::Replays));
        if is_due {
            self.push_waiter(key, &open.id.clone(), Waiter::Replays);
        }
        is_due
    }

    /// Queues a look at the content of a deleted document that may record replays. An untrimmed one does so only if a
    /// replay has created it, so the first server with the delete looks for all.
    pub(crate) fn want_replays_of_tombstone(&mut self, key: DocKey, origin: Origin) {
        let record = self.cache.get(&key).and_then(|open| open.record.as_ref());
        let is_first = matches!(origin, Origin::Here | Origin::Leaf);
        if let Some(changes) = record.filter(|it| it.deleted && (is_first || it.base.changes > 0)).map(|it| it.changes)
        {
            self.want_replays(key, changes as usize);
        }
    }

    /// What the content records. Nothing if it is not in memory.
    pub(crate) fn replayed_in_content(&mut self, key: &DocKey) -> Vec<(Actor, u64)> {
        self.content(key).map(|document| document.replayed()).unwrap_or_default()
    }

    /// The replayed actors that have no change in the log. Nothing unless the document is deleted.
    pub(crate) fn replayed_of_tombstone(&self, key: &DocKey) -> Vec<Actor> {
        let open = self.cache.get(key).filter(|open| open.record.as_ref().is_some_and(|record| record.deleted));
        let Some((log, replays)) = open.and_then(|open| open.log.as_ref().zip(open.replays.as_deref())) else {
            return Vec::new();
        };
        let unknown = replays.until.iter().filter(|(actor, _)| log.greatest_seq(actor) == 0);
        unknown.map(|(actor, _)| actor.clone()).collect()
    }

    /// Serves [`Waiter::Replays`].
    pub(crate) fn note_replays(&mut self, key: &DocKey) {
        let Some(open) = self.cache.get_mut(key) else { return };
        let changes = open.log.as_ref().map_or(0, |log| log.len());
        open.replays = open.content_mut().map(|document| Box::new(Replays { changes, until: document.replayed() }));
    }
}
