//! Tells open streams when to reauthorize their readers.
//!
//! The account directory signals each change to a user, role, token, session or password after applying it.
//!
//! A *reader* is the client of a long-lived response, such as the change feed. [`Rights`] counts the changes for all
//! users. Each reader has a [`Right`], which grants nothing itself: it only says when the next check is due.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::ordered;

/// The user id of the admin token.
pub(super) const ADMIN_TOKEN_USER: &str = "";
/// Users are hashed into buckets. A collision only causes an extra check.
const BUCKETS: usize = 64;
/// No counter reaches this value, so the first check of a reader is always due.
const NEVER_CHECKED: u64 = u64::MAX;
/// Minimum time between checks of a reader.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Maximum time between checks while the stream sends.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(15);
/// How often a waiting reader compares the wall clock with the expiry of its session or token.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of changes to the users of each bucket.
type Counters = [u64; BUCKETS];

/// Broadcasts that access rights have changed. Clones share the channel.
#[derive(Clone, Debug)]
pub struct Rights(Arc<ordered::Sender<Counters>>);

impl Default for Rights {
    fn default() -> Self {
        Self(Arc::new(ordered::Sender::new([0; BUCKETS])))
    }
}

impl Rights {
    /// Triggers a check of `user`, or of all users for `None`.
    pub fn note(&self, user: Option<&str>) {
        self.0.send_modify(|counters| match user {
            Some(user) => counters[bucket(user)] += 1,
            None => {
                for counter in counters {
                    *counter += 1;
                }
            }
        });
    }

    /// Tracks a newly authenticated reader (`None` is the admin token). The first check is due soon, because rights may
    /// have changed since authentication.
    pub fn of(&self, user: Option<&str>) -> Right {
        let counters = self.0.subscribe();
        let bucket = bucket(user.unwrap_or(ADMIN_TOKEN_USER));
        Right { counters, bucket, seen: NEVER_CHECKED, expires_at: None, checked_at: Instant::now() }
    }
}

fn bucket(user: &str) -> usize {
    user.bytes().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into())) % BUCKETS
}

fn current(counters: &mut ordered::Receiver<Counters>, bucket: usize) -> u64 {
    counters.borrow_and_update().get(bucket).copied().unwrap_or_default()
}

/// The bucket's counter at the start of a check.
#[derive(Clone, Copy, Debug)]
pub struct Check(u64);

/// Schedules the checks of one reader. Wall times are Unix milliseconds.
#[derive(Debug)]
pub struct Right {
    counters: ordered::Receiver<Counters>,
    bucket: usize,
    /// The bucket's counter at the last successful check.
    seen: u64,
    expires_at: Option<i64>,
    checked_at: Instant,
}

impl Right {
    /// Waits until a check is due.
    pub async fn changed(&mut self, now: impl Fn() -> i64) {
        while !self.is_stale(&now) {
            let interval = if self.expires_at.is_some() { CLOCK_INTERVAL } else { CHECK_INTERVAL_MAX };
            // The sender is dropped at shutdown; avoid spinning.
            if let Ok(Err(_)) = timeout(interval, self.counters.changed()).await {
                sleep(CLOCK_INTERVAL).await;
            }
        }
        sleep_until(self.checked_at + CHECK_INTERVAL_MIN).await;
    }

    /// Whether the reader must be checked before the next send.
    pub fn is_due(&mut self, now: impl Fn() -> i64) -> bool {
        let elapsed = self.checked_at.elapsed();
        elapsed >= CHECK_INTERVAL_MAX || (elapsed >= CHECK_INTERVAL_MIN && self.is_stale(now))
    }

    /// Whether the reader's rights may have changed, or its session or token has expired, since the last successful
    /// check.
    fn is_stale(&mut self, now: impl Fn() -> i64) -> bool {
        current(&mut self.counters, self.bucket) != self.seen || self.expires_at.is_some_and(|at| at <= now())
    }

    /// Call this before checking the reader, so that a change during the check causes another. The check is retried
    /// soon unless [`Right::confirm`] follows.
    pub fn begin_check(&mut self) -> Check {
        self.checked_at = Instant::now();
        Check(current(&mut self.counters, self.bucket))
    }

    /// Records a successful check. `expires_at` is the expiry of the reader's session or token.
    pub fn confirm(&mut self, Check(seen): Check, expires_at: Option<i64>) {
        self.seen = seen;
        self.expires_at = expires_at;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3_600);

    async fn is_notified(right: &mut Right, now: i64) -> bool {
        timeout(LONG, right.changed(|| now)).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn changed_rights_trigger_a_check() {
        let rights = Rights::default();
        let (mut ann, mut machine) = (rights.of(Some("ann")), rights.of(None));
        for reader in [&mut ann, &mut machine] {
            assert!(is_notified(reader, 0).await, "its rights may have changed before the stream began");
            let check = reader.begin_check();
            reader.confirm(check, None);
            assert!(!is_notified(reader, 0).await);
        }
        rights.note(Some("ann"));
        assert!(is_notified(&mut ann, 0).await);
        let check = ann.begin_check();
        ann.confirm(check, None);
        rights.note(Some("bob"));
        assert!(!is_notified(&mut ann, 0).await && !is_notified(&mut machine, 0).await, "another user's rights");
        rights.note(None);
        assert!(is_notified(&mut ann, 0).await);
    }

    #[tokio::test(start_paused = true)]
    async fn session_expiry_triggers_a_check() {
        let mut right = Rights::default().of(Some("ann"));
        let check = right.begin_check();
        right.confirm(check, Some(10));
        assert!(!is_notified(&mut right, 9).await);
        assert!(is_notified(&mut right, 10).await && right.is_due(|| 10));
    }

    #[tokio::test(start_paused = true)]
    async fn checks_are_rate_limited() {
        let rights = Rights::default();
        let mut ann = rights.of(Some("ann"));
        for _ in 0..10 {
            let check = ann.begin_check();
            ann.confirm(check, None);
            rights.note(None);
            assert!(!ann.is_due(|| 0));
            let before = Instant::now();
            assert!(is_notified(&mut ann, 0).await);
            assert!(before.elapsed() >= CHECK_INTERVAL_MIN);
        }
    }
}
