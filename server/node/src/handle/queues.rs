//! The channels between a [`Handle`] and its driver, beside the commands and the feed.
//!
//! [`Command`](super::Command) is public and cannot grow, so newer kinds of requests have channels of their own.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use knot_engine::{RecentExpiries, Summary};
use tokio::sync::{broadcast, mpsc};

use super::{COMMANDS_MAX, ChangeStream, EditGroup, Handle, SingleEdit};

/// Updates of other collections that the feed of system documents skips in a row. This bounds the part of the index
/// that a follower reads to catch up.
const SKIPPED_MAX: usize = 255;
/// Updates that a follower of system documents may lag behind before it has to read the index.
const SYSTEM_EVENTS_MAX: usize = 2_048;

/// The handle's ends.
#[derive(Debug)]
pub(super) struct Queues {
    pub(super) edits: mpsc::Sender<SingleEdit>,
    pub(super) groups: mpsc::Sender<EditGroup>,
    system_feed: broadcast::Sender<Summary>,
    expiries: Arc<Mutex<RecentExpiries>>,
    handled: Arc<AtomicU64>,
}

/// The driver's ends.
#[derive(Debug)]
pub(crate) struct DriverQueues {
    pub(crate) edits: mpsc::Receiver<SingleEdit>,
    pub(crate) groups: mpsc::Receiver<EditGroup>,
    system_feed: broadcast::Sender<Summary>,
    expiries: Arc<Mutex<RecentExpiries>>,
    skipped: usize,
    handled: Arc<AtomicU64>,
}

impl Handle {
    /// Like [`Handle::changes`], for a follower of the `knot.` collections, which a write to another collection should
    /// not wake. Pages are complete. Live updates include all of those collections, and only a few of the others.
    pub fn system_changes(&self, cursor: u64) -> ChangeStream {
        let feed = self.queues.as_ref().map_or(&self.feed, |queues| &queues.system_feed);
        ChangeStream::new(self.clone(), cursor, feed.subscribe())
    }

    /// How many requests the driver has taken from all handles. A group of edits counts once.
    #[must_use]
    pub fn requests_handled(&self) -> u64 {
        self.queues.as_ref().map_or(0, |queues| queues.handled.load(Ordering::Relaxed))
    }

    /// Whether a recent live update was an expiry.
    pub(super) fn was_expiry(&self, sequence: u64) -> bool {
        let expiries =
            self.queues.as_ref().map(|queues| queues.expiries.lock().unwrap_or_else(PoisonError::into_inner));
        expiries.is_some_and(|expiries| expiries.contains(sequence))
    }

    /// Call it before cloning the handle.
    pub(crate) fn open_queues(&mut self) -> DriverQueues {
        let (edits, waiting_edits) = mpsc::channel(COMMANDS_MAX);
        let (groups, waiting_groups) = mpsc::channel(COMMANDS_MAX);
        let (system_feed, handled) = (broadcast::Sender::new(SYSTEM_EVENTS_MAX), Arc::<AtomicU64>::default());
        let expiries = Arc::<Mutex<RecentExpiries>>::default();
        let queues = Queues {
            edits,
            groups,
            system_feed: system_feed.clone(),
            expiries: expiries.clone(),
            handled: handled.clone(),
        };
        self.queues = Some(Arc::new(queues));
        DriverQueues { edits: waiting_edits, groups: waiting_groups, system_feed, expiries, skipped: 0, handled }
    }
}

impl DriverQueues {
    pub(crate) fn count_request(&self) {
        self.handled.fetch_add(1, Ordering::Relaxed);
    }

    /// Call before the update is sent.
    pub(crate) fn handle_expiry(&self, summary: &Summary) {
        self.expiries.lock().unwrap_or_else(PoisonError::into_inner).push(summary.sequence);
    }

    pub(crate) fn handle_update(&mut self, summary: &Summary) {
        if self.skipped < SKIPPED_MAX && !summary.id.collection().starts_with("knot.") {
            self.skipped += 1;
        } else {
            self.skipped = 0;
            let _ = self.system_feed.send(summary.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use knot_engine::documents::{DocumentId, Scope};
    use knot_engine::{Etag, Wall};

    use super::*;

    #[test]
    fn the_system_feed_has_every_system_update_and_few_others() {
        let (mut handle, _commands, _) = Handle::new();
        let mut driver = handle.open_queues();
        let mut changes = handle.system_changes(0);
        for sequence in 1..=600 {
            let collection = if [2, 3].contains(&sequence) { "knot.users" } else { "notes" };
            let (id, etag) = (DocumentId::new(Scope::Global, collection, "a").unwrap(), Etag([0; 16]));
            let (deleted, revived) = (false, false);
            driver.handle_update(&Summary { id, etag, deleted, revived, sequence, modified: Wall(0), changes: 1 });
        }
        let received: Vec<u64> = std::iter::from_fn(|| Some(changes.try_recv().ok()?.sequence)).collect();
        assert_eq!(received, [2, 3, 259, 515]);
    }
}
