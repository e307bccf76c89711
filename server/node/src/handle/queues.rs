//! The channels between a [`Handle`](super::Handle) and its driver.
//!
//! [`Command`] is public and cannot grow, so newer kinds of requests have channels of their own.
//!
//! Updates travel the other way. The *feed* carries all of them. The *system feed* carries those of system collections,
//! and only enough of the others to keep the cursors of its followers recent.

use std::any::Any;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::FutureExt as _;
use knot_engine::knob;
use knot_engine::{Instant, RecentExpiries, Summary};
use tokio::sync::{broadcast, mpsc, oneshot};

use super::{COMMANDS_MAX, Command, EditGroup, FEED_EVENTS_MAX, ServerEngine, SingleEdit, Stopped};
use crate::storage::Storage;

/// Updates of other collections that the feed of system documents skips in a row. This bounds the part of the index
/// that a follower reads to catch up.
const SKIPPED_MAX: usize = 255;
/// Updates that a follower of system documents may lag behind before it has to read the index.
const SYSTEM_EVENTS_MAX: usize = 2_048;

/// The handle's ends. The other parts of a handle reach the driver only through them.
#[derive(Clone, Debug)]
pub(super) struct Channels {
    commands: mpsc::Sender<Command>,
    /// `None` without a driver.
    queues: Option<Arc<Queues>>,
    feed: broadcast::Sender<Summary>,
}

/// The handle's ends of the channels that exist only with a driver.
#[derive(Debug)]
struct Queues {
    edits: mpsc::Sender<SingleEdit>,
    groups: mpsc::Sender<EditGroup>,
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
    /// The updates that the system feed has skipped since it last sent one.
    skipped: usize,
    handled: Arc<AtomicU64>,
}

impl Channels {
    /// Also returns the driver's ends of the commands and the feed.
    pub(super) fn new() -> (Self, mpsc::Receiver<Command>, broadcast::Sender<Summary>) {
        let (commands, receiver) = mpsc::channel(COMMANDS_MAX);
        let (feed, _) = broadcast::channel(knob!("feed_events", FEED_EVENTS_MAX));
        (Self { commands, queues: None, feed: feed.clone() }, receiver, feed)
    }

    pub(super) fn open_queues(&mut self) -> DriverQueues {
        let (edits, waiting_edits) = mpsc::channel(COMMANDS_MAX);
        let (groups, waiting_groups) = mpsc::channel(COMMANDS_MAX);
        let system_feed = broadcast::Sender::new(knob!("system_feed_events", SYSTEM_EVENTS_MAX));
        let handled = Arc::<AtomicU64>::default();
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

    pub(super) const fn has_queues(&self) -> bool {
        self.queues.is_some()
    }

    pub(super) fn is_open(&self) -> bool {
        !self.commands.is_closed()
    }

    pub(super) async fn closed(&self) {
        self.commands.closed().await;
    }

    pub(super) async fn send(&self, command: Command) -> Result<(), Stopped> {
        self.commands.send(command).await.map_err(|_| Stopped)
    }

    pub(super) async fn send_edit(&self, edit: SingleEdit) -> Result<(), Stopped> {
        self.queues.as_ref().ok_or(Stopped)?.edits.send(edit).await.map_err(|_| Stopped)
    }

    pub(super) async fn send_group(&self, group: EditGroup) -> Result<(), Stopped> {
        self.queues.as_ref().ok_or(Stopped)?.groups.send(group).await.map_err(|_| Stopped)
    }

    /// Sends a command, and waits for its answer.
    pub(super) async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T, Stopped> {
        let (answer, answered) = oneshot::channel();
        self.exchange(command(answer), answered).await
    }

    /// Runs `look` on the driver's task.
    pub(super) fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&mut ServerEngine, Instant) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Stopped>> {
        let (answer, answered) = oneshot::channel();
        let command = Command::Look(Box::new(move |engine, now| {
            let _ = answer.send(erase(look(engine, now)));
        }));
        self.exchange(command, answered).map(downcast)
    }

    /// Runs `job` on a thread that may block.
    pub(super) fn with_storage<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Storage) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Stopped>> {
        let (answer, answered) = oneshot::channel();
        let command = Command::Storage(Box::new(move |storage| {
            let _ = answer.send(erase(job(storage)));
        }));
        self.exchange(command, answered).map(downcast)
    }

    async fn exchange<T>(&self, command: Command, answered: oneshot::Receiver<T>) -> Result<T, Stopped> {
        self.commands.send(command).await.map_err(|_| Stopped)?;
        answered.await.map_err(|_| Stopped)
    }

    pub(super) fn subscribe(&self) -> broadcast::Receiver<Summary> {
        self.feed.subscribe()
    }

    pub(super) fn subscribe_to_system(&self) -> broadcast::Receiver<Summary> {
        self.queues.as_ref().map_or(&self.feed, |queues| &queues.system_feed).subscribe()
    }

    pub(super) fn requests_handled(&self) -> u64 {
        self.queues.as_ref().map_or(0, |queues| queues.handled.load(Ordering::Relaxed))
    }

    /// Whether a recent live update was an expiry.
    pub(super) fn was_expiry(&self, sequence: u64) -> bool {
        let Some(queues) = &self.queues else { return false };
        queues.expiries.lock().unwrap_or_else(PoisonError::into_inner).contains(sequence)
    }
}

impl DriverQueues {
    pub(crate) fn count_request(&self) {
        self.handled.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that an update is an expiry. Call it before the update is sent.
    pub(crate) fn handle_expiry(&self, summary: &Summary) {
        self.expiries.lock().unwrap_or_else(PoisonError::into_inner).push(summary.sequence);
    }

    /// Passes an update to the system feed if it concerns a system document, or if [`SKIPPED_MAX`] others were skipped.
    pub(crate) fn handle_update(&mut self, summary: &Summary) {
        if self.skipped < SKIPPED_MAX && !summary.id.collection().starts_with("knot.") {
            self.skipped += 1;
        } else {
            self.skipped = 0;
            let _ = self.system_feed.send(summary.clone());
        }
    }
}

/// Hides the type of a closure's result. Otherwise each of about a hundred callers compiles a channel of its own.
fn erase(result: impl Any + Send) -> Box<dyn Any + Send> {
    Box::new(result)
}

fn downcast<T: Any>(answer: Result<Box<dyn Any + Send>, Stopped>) -> Result<T, Stopped> {
    Ok(*answer?.downcast().expect("the answer is the result of the caller's closure"))
}

#[cfg(test)]
mod tests {
    use knot_engine::documents::{DocumentId, Scope};
    use knot_engine::{Etag, Wall};

    use super::*;
    use crate::handle::Handle;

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
