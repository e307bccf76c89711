//! Limits sessions, work and audit entries per user, so that reconnecting gains nothing.
//!
//! Each limit on a rate is a [`LeakyBucket`] that is measured in time. An action adds its *cost*, and the bucket drains
//! in real time. Once it holds more than its *burst*, further actions wait or are skipped.
//!
//! The sessions are those of leaves on this cluster server. The *roster* is the replicated list of leaves.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use crate::leaves::roster::LEAVES_A_USER_MAX;

const SESSIONS_MAX: usize = 4_096;
const WORK_BURST: Duration = Duration::from_secs(10);
/// Limits a user to half of one core.
const WORK_FACTOR: u32 = 2;
const ROSTER_WRITE_COST: Duration = Duration::from_secs(60);
const ROSTER_WRITE_BURST: Duration = Duration::from_secs(200 * 60);
const AUDIT_COST: Duration = Duration::from_secs(60);
const AUDIT_BURST: Duration = Duration::from_secs(20 * 60);

#[derive(Debug)]
pub(super) struct Budgets {
    sessions: Arc<Semaphore>,
    users: Mutex<BTreeMap<String, Arc<Usage>>>,
}

/// What all sessions of one user have used.
#[derive(Debug)]
struct Usage {
    work: LeakyBucket,
    audit: LeakyBucket,
    /// Counts the writes to the list of leaves.
    roster_writes: LeakyBucket,
    turn: tokio::sync::Mutex<()>,
}

/// Holds the time at which the bucket will be empty.
#[derive(Debug)]
struct LeakyBucket(Mutex<Instant>);

/// One session's access to its user's budget.
#[derive(Debug)]
pub(super) struct Budget {
    usage: Arc<Usage>,
    _session: OwnedSemaphorePermit,
}

impl Budgets {
    pub(super) fn new() -> Self {
        Self { sessions: Arc::new(Semaphore::new(SESSIONS_MAX)), users: Mutex::default() }
    }

    pub(super) fn sessions(&self) -> usize {
        SESSIONS_MAX - self.sessions.available_permits()
    }

    /// Admits a session, unless the server or the user has too many.
    pub(super) fn admit(&self, user: &str) -> Option<Budget> {
        let session = self.sessions.clone().try_acquire_owned().ok()?;
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        if users.len() >= 2 * SESSIONS_MAX {
            // Bound the table by forgetting the users who have no session.
            users.retain(|_, usage| Arc::strong_count(usage) > 1);
        }

        let usage = users.entry(user.to_owned()).or_insert_with(|| Arc::new(Usage::new()));
        // Each session holds one reference, and so does the table.
        let open_sessions = Arc::strong_count(usage) - 1;
        if open_sessions >= LEAVES_A_USER_MAX {
            return None;
        }
        Some(Budget { usage: usage.clone(), _session: session })
    }
}

impl Usage {
    fn new() -> Self {
        Self {
            work: LeakyBucket::new(),
            audit: LeakyBucket::new(),
            roster_writes: LeakyBucket::new(),
            turn: tokio::sync::Mutex::default(),
        }
    }
}

impl Budget {
    /// Waits until no other request of the user runs, and the user's work is within its burst.
    pub(super) async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let turn = self.usage.turn.lock().await;
        if let Some(excess) = self.usage.work.level().checked_sub(WORK_BURST) {
            sleep(excess).await;
        }
        turn
    }

    /// Counts work that was done for the user. Returns whether the budget is used up.
    pub(super) fn charge(&self, work: Duration) -> bool {
        self.usage.work.add(work * WORK_FACTOR) > WORK_BURST
    }

    pub(super) fn take_audit_entry(&self) -> bool {
        self.usage.audit.take(AUDIT_COST, AUDIT_BURST)
    }

    pub(super) fn take_roster_write(&self) -> bool {
        self.usage.roster_writes.take(ROSTER_WRITE_COST, ROSTER_WRITE_BURST)
    }
}

impl LeakyBucket {
    fn new() -> Self {
        Self(Mutex::new(Instant::now()))
    }

    fn level(&self) -> Duration {
        self.add(Duration::ZERO)
    }

    /// Adds `cost` if the level is below `burst`, and returns whether it was.
    fn take(&self, cost: Duration, burst: Duration) -> bool {
        let has_room = self.level() < burst;
        if has_room {
            self.add(cost);
        }
        has_room
    }

    /// Adds `cost`, and returns the new level.
    fn add(&self, cost: Duration) -> Duration {
        let now = Instant::now();
        let mut empty_at = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *empty_at = now.max(*empty_at) + cost;
        *empty_at - now
    }
}
