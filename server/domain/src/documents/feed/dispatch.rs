//! Offers each live update only to the feeds that it can concern, so that a write wakes no other feed.
//!
//! One task follows the server's updates, and keeps the latest ones on a [`board`]. It marks an update as pending
//! for the feeds whose [`Interest`] has the document, and wakes those. They take it from the board at their own pace.
//!
//! A feed with conditions needs an update only if the document matches them now, or if its reader may hold it. The
//! task reads the value once for all such feeds. The second half is up to the feed: it [watches](Subscription::watch) a
//! document *before* it reads its value. Whatever value it gets, it is then offered every later update.
//!
//! Reading takes time, so the feeds with conditions have a task and a board of their own. A *board* is
//! a ring buffer of updates, with the range that each feed has yet to take.

mod board;
mod routes;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use knot_api::ExactValue;
use knot_engine::documents::DocumentId;
use knot_engine::{ReadError, Summary};
use knot_node::handle::{FEED_EVENTS_MAX, Handle};
use tokio::sync::Notify;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::board::Board;
pub(super) use self::routes::Interest;
use self::routes::Reading;

/// If the task is further behind, or a read takes longer, each feed reads the value itself. One collection then cannot
/// make the feeds of all others fall behind.
const BACKLOG_MAX: usize = FEED_EVENTS_MAX / 2;
const READ_TIMEOUT: Duration = Duration::from_millis(50);

/// Serves the feeds of one server. It runs no task while none is open.
#[derive(Debug, Default)]
pub struct Dispatcher {
    plain: Mutex<Weak<Lane>>,
    conditional: Mutex<Weak<Lane>>,
}

/// A board and the task that fills it. The task ends when the last subscription drops the lane.
#[derive(Debug)]
struct Lane {
    board: SharedBoard,
    _task: JoinSet<()>,
}

#[derive(Clone, Debug, Default)]
struct SharedBoard(Arc<Mutex<Board>>);

/// Ends the feeds with the task, also after a panic.
struct CloseOnDrop(SharedBoard);

/// One feed's share of the live updates. It may also get updates from before it began, and of documents that do not
/// match.
#[derive(Debug)]
pub(super) struct Subscription {
    lane: Arc<Lane>,
    number: u64,
    wake: Arc<Notify>,
    watches_all: bool,
}

impl Dispatcher {
    pub(super) fn subscribe(&self, handle: &Handle, interest: Interest) -> Subscription {
        let watches_all = interest.filter.is_none();
        let slot = if watches_all { &self.plain } else { &self.conditional };
        let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
        let lane = slot.upgrade().unwrap_or_else(|| Arc::new(Lane::spawn(handle)));
        *slot = Arc::downgrade(&lane);

        let wake = Arc::new(Notify::new());
        let number = lane.board.lock().add(interest, wake.clone());
        Subscription { lane, number, wake, watches_all }
    }
}

impl Lane {
    fn spawn(handle: &Handle) -> Self {
        let board = SharedBoard::default();
        let mut task = JoinSet::new();
        task.spawn(dispatch(handle.clone(), handle.subscribe(), CloseOnDrop(board.clone())));
        Self { board, _task: task }
    }
}

impl Subscription {
    /// Waits for the next update. This is cancel safe.
    pub(super) async fn recv(&mut self) -> Result<Summary, RecvError> {
        loop {
            match self.try_recv() {
                Ok(summary) => return Ok(summary),
                Err(TryRecvError::Empty) => self.wake.notified().await,
                Err(TryRecvError::Lagged(missed)) => return Err(RecvError::Lagged(missed)),
                Err(TryRecvError::Closed) => return Err(RecvError::Closed),
            }
        }
    }

    pub(super) fn try_recv(&mut self) -> Result<Summary, TryRecvError> {
        self.board().take(self.number)
    }

    /// Drops the pending updates. Call it before reading them from the engine instead.
    pub(super) fn skip_pending(&mut self) {
        self.board().skip_pending(self.number);
    }

    /// The feed has taken all that it needs up to this sequence number. `None` while an update is pending.
    pub(super) fn caught_up_to(&self) -> Option<u64> {
        self.board().caught_up_to(self.number)
    }

    /// Offers the updates of this document even if it does not match.
    pub(super) fn watch(&mut self, id: &DocumentId) {
        if !self.watches_all {
            self.board().routes.watch(self.number, id);
        }
    }

    pub(super) fn unwatch(&mut self, id: &DocumentId) {
        if !self.watches_all {
            self.board().routes.unwatch(self.number, id);
        }
    }

    /// Watches all documents of the interest from now on.
    pub(super) fn watch_all(&mut self) {
        if !self.watches_all {
            self.watches_all = true;
            self.board().routes.drop_filter(self.number);
        }
    }

    fn board(&self) -> MutexGuard<'_, Board> {
        self.lane.board.lock()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.board().remove(self.number);
    }
}

impl SharedBoard {
    fn lock(&self) -> MutexGuard<'_, Board> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.lock().close();
    }
}

/// The task of a lane: it puts each update on the board, and wakes the feeds that it concerns.
async fn dispatch(handle: Handle, mut updates: Receiver<Summary>, closing: CloseOnDrop) {
    let board = &closing.0;
    loop {
        let summary = match updates.recv().await {
            Ok(summary) => summary,
            Err(RecvError::Closed) => return,
            Err(RecvError::Lagged(missed)) => {
                board.lock().on_missed(missed);
                continue;
            }
        };

        let reading = if summary.deleted {
            Reading::Absent
        } else if board.lock().routes.needs_value(&summary.id) && updates.len() <= BACKLOG_MAX {
            timeout(READ_TIMEOUT, read(&handle, &summary.id)).await.ok().flatten().unwrap_or(Reading::Unknown)
        } else {
            Reading::Unknown
        };

        let concerned = board.lock().push(summary, &reading);
        for wake in concerned {
            wake.notify_one();
        }
    }
}

/// Reads the document's current value. Returns `None` if the read fails.
///
/// The value may be newer than the update. A later update then follows, so the last one meets the last value.
async fn read(handle: &Handle, id: &DocumentId) -> Option<Reading> {
    let _permit = handle.value_permit().await.ok()?;
    match handle.read_json(id.clone()).await.ok()? {
        Ok(document) => ExactValue::parse(&document.json).ok().map(Reading::Value),
        Err(ReadError::NotFound | ReadError::Gone { .. }) => Some(Reading::Absent),
        Err(_) => None,
    }
}
