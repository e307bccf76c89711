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

/// JavaScript's largest safe integer.
pub(crate) const NEVER_MS: i64 = (1 << 53) - 1;
/// 2026-01-01. An earlier clock is wrong.
const FIRST_RELEASE_MS: i64 = 1_767_225_600_000;
const TOLERANCE_MS: i64 = 60_000;
/// A larger deviation from the monotonic clock counts as a clock step.
const STEP_MS: u64 = 1_000;
const AGREED_FOR: Duration = Duration::from_secs(60);
/// How long the monotonic clock, which drifts by seconds a day, extrapolates the agreed time.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3_600);

pub(crate) struct Clock {
    wall: WallClock,
    compared: Mutex<Comparison>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Comparison {
    agreed: Option<(i64, Instant)>,
    own: Option<(i64, Instant)>,
    /// The last clock step. It invalidates earlier offsets.
    set: Option<Instant>,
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
        let own = (self.wall)().0;
        match self.compared().agreed {
            Some((agreed, at)) if at.elapsed() < KEPT_FOR => {
                let agreed = agreed.saturating_add(millis(at.elapsed()));
                if own.saturating_sub(agreed).saturating_abs() > TOLERANCE_MS { agreed } else { own }
            }
            Some(_) | None => own,
        }
    }

    /// The timestamp of a name claim. An implausibly early clock would win every conflict, so it claims last.
    pub(crate) fn name_since(&self) -> i64 {
        Some(self.now()).filter(|now| *now >= FIRST_RELEASE_MS).unwrap_or(NEVER_MS)
    }

    /// Whether a majority recently confirmed the time.
    pub(crate) fn is_agreed(&self) -> bool {
        self.compared().agreed.is_some_and(|(_, at)| at.elapsed() < AGREED_FOR)
    }

    /// Takes the result of [`offsets`].
    pub(crate) fn compare(&self, others: &[(i64, Duration)]) {
        let (own, now) = ((self.wall)().0, Instant::now());
        let mut compared = self.compared();
        if let Some((shown, at)) = compared.own.replace((own, now))
            && own.abs_diff(shown.saturating_add(millis(now - at))) > STEP_MS
        {
            compared.set = Some(now);
        }
        let set = compared.set;
        let is_recent = |age: Duration| set.is_none_or(|set| now.checked_sub(age).is_some_and(|seen| seen > set));
        let known = others.iter().filter(|(_, age)| is_recent(*age)).map(|(ahead, _)| *ahead);
        if let Some(ahead) = majority_offset(known.chain([0]).collect()) {
            compared.agreed = Some((own.saturating_add(ahead), now));
        }
    }

    fn compared(&self) -> MutexGuard<'_, Comparison> {
        self.compared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The offset shared by a majority of at least two clocks. The local clock takes part in the vote.
fn majority_offset(mut ahead: Vec<i64>) -> Option<i64> {
    ahead.sort_unstable();
    let alike = |from: usize| {
        let rest = &ahead[from..];
        &rest[..rest.partition_point(|other| other.saturating_sub(rest[0]) <= TOLERANCE_MS)]
    };
    let most = (0..ahead.len()).map(alike).max_by_key(|alike| alike.len())?;
    (most.len() >= 2 && most.len() * 2 > ahead.len()).then(|| most[most.len() / 2])
}

pub(crate) fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// For each live server: its clock offset in milliseconds and the age of that measurement.
pub(crate) fn offsets(engine: &ServerEngine, now: knot_engine::Instant) -> Vec<(i64, Duration)> {
    let alive = engine.members().filter(|member| member.status == Status::Alive);
    alive.filter_map(|member| member.clock).map(|clock| (clock.ahead_ms, now.since(clock.at))).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicI64, Ordering};

    use knot_engine::Wall;

    use super::*;

    const DAY: i64 = 24 * 3_600_000;
    const JUST_NOW: Duration = Duration::from_millis(100);

    fn clock() -> (Clock, Arc<AtomicI64>) {
        let (offset, began) = (Arc::new(AtomicI64::new(0)), Instant::now());
        let shown = offset.clone();
        let wall = move || Wall(100 * DAY + millis(began.elapsed()) + shown.load(Ordering::Relaxed));
        (Clock::new(Arc::new(wall)), offset)
    }

    #[test]
    fn a_clock_that_was_never_set_claims_names_last() {
        let claim = |shown| Clock::new(Arc::new(move || Wall(shown))).name_since();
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
        clock.compare(&[(-15 * DAY, JUST_NOW)]);
        assert!(!clock.is_agreed(), "one of two is no majority");
        assert_eq!(clock.now(), right + 15 * DAY);
        clock.compare(&[(-15 * DAY, JUST_NOW), (-15 * DAY, JUST_NOW)]);
        assert!(clock.is_agreed());
        assert_eq!(clock.now(), right);
    }

    #[tokio::test(start_paused = true)]
    async fn agreed_time_survives_clock_steps() {
        let (clock, offset) = clock();
        clock.compare(&[(0, JUST_NOW), (0, JUST_NOW)]);
        let right = clock.now();
        for set in [15 * DAY, 0, -30 * 365 * DAY] {
            offset.store(set, Ordering::Relaxed);
            assert_eq!(clock.now(), right);
            // These offsets predate the step.
            clock.compare(&[(0, JUST_NOW), (0, JUST_NOW)]);
            assert_eq!(clock.now(), right);
        }
        tokio::time::advance(KEPT_FOR).await;
        assert!(!clock.is_agreed());
    }
}
