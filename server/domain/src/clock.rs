//! Wall time in Unix milliseconds, corrected by the majority of servers.
//!
//! Without a majority only the local clock is available, so irreversible decisions use [`elapsed`](crate::elapsed)
//! instead.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knot_engine::membership::Status;
use knot_node::handle::{ServerEngine, WallClock};
use tokio::time::Instant;

/// A time after every real one. It is JavaScript's largest safe integer.
pub(crate) const NEVER_MS: i64 = (1 << 53) - 1;
/// 2026-01-01. An earlier clock is wrong.
const FIRST_RELEASE_MS: i64 = 1_767_225_600_000;
/// Two clocks agree if they differ by no more than this.
const TOLERANCE_MS: i64 = 60_000;
/// A larger deviation from the monotonic clock counts as a clock step.
const STEP_MS: u64 = 1_000;
/// How long a majority's confirmation counts as recent.
const AGREED_FOR: Duration = Duration::from_secs(60);
/// How long the monotonic clock, which drifts by seconds a day, extrapolates the agreed time.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3_600);

/// Shows the local wall clock, unless a majority of servers disagrees with it.
pub(crate) struct Clock {
    wall: WallClock,
    compared: Mutex<Comparison>,
}

/// What [`Clock::compare`] has found so far.
#[derive(Clone, Copy, Debug, Default)]
struct Comparison {
    /// The last time on which a majority agreed.
    agreed: Option<Reading>,
    /// The local clock at the last comparison.
    own: Option<Reading>,
    /// The last clock step. It invalidates earlier offsets.
    stepped_at: Option<Instant>,
}

/// A wall time, and the monotonic instant at which it was read.
#[derive(Clone, Copy, Debug)]
struct Reading {
    wall_ms: i64,
    at: Instant,
}

/// How far a peer's clock was ahead of the local one, and how long ago that was measured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerOffset {
    ahead_ms: i64,
    age: Duration,
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock")
    }
}

impl Clock {
    pub(crate) fn new(wall: WallClock) -> Self {
        Self { wall, compared: Mutex::default() }
    }

    pub(crate) fn now(&self) -> i64 {
        let own_ms = (self.wall)().0;
        let Some(agreed) = self.compared().agreed else { return own_ms };
        if agreed.at.elapsed() >= KEPT_FOR {
            return own_ms;
        }

        let agreed_ms = agreed.extrapolate(Instant::now());
        let is_own_wrong = own_ms.saturating_sub(agreed_ms).saturating_abs() > TOLERANCE_MS;
        if is_own_wrong { agreed_ms } else { own_ms }
    }

    /// The time to store with a new name. If two records get one name, the earlier time wins. An implausibly early
    /// clock would win every such conflict, so it gets the latest time instead.
    pub(crate) fn naming_time(&self) -> i64 {
        let now = self.now();
        if now >= FIRST_RELEASE_MS { now } else { NEVER_MS }
    }

    /// Whether a majority recently confirmed the time.
    pub(crate) fn is_agreed(&self) -> bool {
        self.compared().agreed.is_some_and(|agreed| agreed.at.elapsed() < AGREED_FOR)
    }

    /// Lets the clocks vote on the time. `peers` is the result of [`offsets`].
    pub(crate) fn compare(&self, peers: &[PeerOffset]) {
        let own = Reading { wall_ms: (self.wall)().0, at: Instant::now() };
        let mut compared = self.compared();
        if let Some(previous) = compared.own.replace(own)
            && own.wall_ms.abs_diff(previous.extrapolate(own.at)) > STEP_MS
        {
            compared.stepped_at = Some(own.at);
        }

        // The local clock votes for the offset 0.
        let valid = peers.iter().filter(|peer| compared.is_after_last_step(peer, own.at));
        let votes = valid.map(|peer| peer.ahead_ms).chain([0]).collect();
        if let Some(ahead_ms) = majority_offset(votes) {
            compared.agreed = Some(Reading { wall_ms: own.wall_ms.saturating_add(ahead_ms), at: own.at });
        }
    }

    fn compared(&self) -> MutexGuard<'_, Comparison> {
        self.compared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Comparison {
    fn is_after_last_step(&self, offset: &PeerOffset, now: Instant) -> bool {
        let Some(stepped_at) = self.stepped_at else { return true };
        now.checked_sub(offset.age).is_some_and(|measured_at| measured_at > stepped_at)
    }
}

impl Reading {
    /// What the same clock shows at `now`, unless it was set in between.
    fn extrapolate(self, now: Instant) -> i64 {
        self.wall_ms.saturating_add(millis(now - self.at))
    }
}

/// The median offset of the largest group of clocks that agree, if that is a majority of at least two.
fn majority_offset(mut offsets_ms: Vec<i64>) -> Option<i64> {
    offsets_ms.sort_unstable();
    let groups = (0..offsets_ms.len()).map(|start| agreeing_with_first(&offsets_ms[start..]));
    let largest = groups.max_by_key(|group| group.len())?;

    let is_majority = largest.len() >= 2 && largest.len() * 2 > offsets_ms.len();
    is_majority.then(|| largest[largest.len() / 2])
}

fn agreeing_with_first(sorted_ms: &[i64]) -> &[i64] {
    let count = sorted_ms.partition_point(|other| other.saturating_sub(sorted_ms[0]) <= TOLERANCE_MS);
    &sorted_ms[..count]
}

pub(crate) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// The clock offsets of the live servers.
pub(crate) fn offsets(engine: &ServerEngine, now: knot_engine::Instant) -> Vec<PeerOffset> {
    let alive = engine.members().filter(|member| member.status == Status::Alive);
    let clocks = alive.filter_map(|member| member.clock);
    clocks.map(|clock| PeerOffset { ahead_ms: clock.ahead_ms, age: now.since(clock.at) }).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicI64, Ordering};

    use knot_engine::Wall;

    use super::*;

    const DAY: i64 = 24 * 3_600_000;
    const JUST_NOW: Duration = Duration::from_millis(100);

    fn peer(ahead_ms: i64) -> PeerOffset {
        PeerOffset { ahead_ms, age: JUST_NOW }
    }

    fn clock() -> (Clock, Arc<AtomicI64>) {
        let (offset, began) = (Arc::new(AtomicI64::new(0)), Instant::now());
        let shown = offset.clone();
        let wall = move || Wall(100 * DAY + millis(began.elapsed()) + shown.load(Ordering::Relaxed));
        (Clock::new(Arc::new(wall)), offset)
    }

    #[test]
    fn a_clock_that_was_never_set_claims_names_last() {
        let claim = |shown| Clock::new(Arc::new(move || Wall(shown))).naming_time();
        assert_eq!([0, FIRST_RELEASE_MS].map(claim), [NEVER_MS, FIRST_RELEASE_MS]);
    }

    #[test]
    fn more_than_half_and_at_least_two_have_to_agree() {
        assert_eq!(majority_offset(vec![0]), None);
        assert_eq!(majority_offset(vec![0, 15 * DAY]), None);
        assert_eq!(majority_offset(vec![0, 40]), Some(40));
        assert_eq!(majority_offset(vec![0, -15 * DAY, 200 - 15 * DAY]), Some(200 - 15 * DAY));
        assert_eq!(majority_offset(vec![0, 10, DAY, DAY + 10]), None);
        assert_eq!(majority_offset(vec![0, i64::MAX, i64::MIN, 5]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn one_wrong_clock_is_corrected_by_two_others() {
        let (clock, offset) = clock();
        let right = clock.now();
        offset.store(15 * DAY, Ordering::Relaxed);
        clock.compare(&[peer(-15 * DAY)]);
        assert!(!clock.is_agreed(), "one of two is no majority");
        assert_eq!(clock.now(), right + 15 * DAY);
        clock.compare(&[peer(-15 * DAY), peer(-15 * DAY)]);
        assert!(clock.is_agreed());
        assert_eq!(clock.now(), right);
    }

    #[tokio::test(start_paused = true)]
    async fn agreed_time_survives_clock_steps() {
        let (clock, offset) = clock();
        clock.compare(&[peer(0), peer(0)]);
        let right = clock.now();
        for set in [15 * DAY, 0, -30 * 365 * DAY] {
            offset.store(set, Ordering::Relaxed);
            assert_eq!(clock.now(), right);
            // These offsets predate the step.
            clock.compare(&[peer(0), peer(0)]);
            assert_eq!(clock.now(), right);
        }
        tokio::time::advance(KEPT_FOR).await;
        assert!(!clock.is_agreed());
    }
}
