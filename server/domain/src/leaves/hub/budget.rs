//! Limits sessions, work and audit entries per user, so that reconnecting gains nothing.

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
const LISTING_COST: Duration = Duration::from_secs(60);
const LISTING_BURST: Duration = Duration::from_secs(200 * 60);
const AUDIT_COST: Duration = Duration::from_secs(60);
const AUDIT_BURST: Duration = Duration::from_secs(20 * 60);

#[derive(Debug)]
pub(super) struct Budgets {
    sessions: Arc<Semaphore>,
    users: Mutex<BTreeMap<String, Arc<Usage>>>,
}

#[derive(Debug)]
struct Usage {
    work: Debt,
    audit: Debt,
    listing: Debt,
    turn: tokio::sync::Mutex<()>,
}

/// A leaky bucket: the time at which it is empty.
#[derive(Debug)]
struct Debt(Mutex<Instant>);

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

    pub(super) fn admit(&self, user: &str) -> Option<Budget> {
        let session = self.sessions.clone().try_acquire_owned().ok()?;
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        if users.len() >= 2 * SESSIONS_MAX {
            users.retain(|_, usage| Arc::strong_count(usage) > 1);
        }
        let none = || Debt(Mutex::new(Instant::now()));
        let fresh =
            || Arc::new(Usage { work: none(), audit: none(), listing: none(), turn: tokio::sync::Mutex::default() });
        let usage = users.entry(user.to_owned()).or_insert_with(fresh);
        (Arc::strong_count(usage) <= LEAVES_A_USER_MAX).then(|| Budget { usage: usage.clone(), _session: session })
    }
}

impl Budget {
    /// A user's requests run one at a time.
    pub(super) async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        let turn = self.usage.turn.lock().await;
        if let Some(excess) = self.usage.work.add(Duration::ZERO).checked_sub(WORK_BURST) {
            sleep(excess).await;
        }
        turn
    }

    /// Returns whether the budget is used up.
    pub(super) fn charge(&self, work: Duration) -> bool {
        self.usage.work.add(work * WORK_FACTOR) > WORK_BURST
    }

    pub(super) fn take_audit_entry(&self) -> bool {
        self.usage.audit.take(AUDIT_COST, AUDIT_BURST)
    }

    pub(super) fn take_listing(&self) -> bool {
        self.usage.listing.take(LISTING_COST, LISTING_BURST)
    }
}

impl Debt {
    fn take(&self, cost: Duration, burst: Duration) -> bool {
        let has_room = self.add(Duration::ZERO) < burst;
        self.add(cost * u32::from(has_room));
        has_room
    }

    fn add(&self, cost: Duration) -> Duration {
        let (now, mut paid_at) = (Instant::now(), self.0.lock().unwrap_or_else(PoisonError::into_inner));
        *paid_at = now.max(*paid_at) + cost;
        *paid_at - now
    }
}
