//! Estimates wall clock offsets from probe replies. The membership protocol does not depend on them, but the server
//! uses them to correct the time of accounts, and expiry to tell whether this node's clock is right.
//!
//! Each reply gives a sample of the offset, with an error bound. If two samples differ by more than their bounds, one
//! of the clocks was set to another time. If it has jumped by more than [`TOLERANCE_MS`], this node remembers that
//! until it restarts.

use std::time::Duration;

use super::core::Core;
use crate::faults::planted;
use crate::identity::NodeId;
use crate::sometimes;
use crate::time::{Instant, Wall};

/// Clocks are assumed to drift by 1 ms per second, ten times as much as quartz does.
const DRIFT_DIVISOR: u32 = 1_000;

/// Total error from truncating to milliseconds.
const ROUNDING: Duration = Duration::from_millis(3);

/// Clocks that differ by no more than this agree, and a clock that moves by more has jumped.
const TOLERANCE_MS: u64 = 5_000;

/// This node's wall clock.
#[derive(Clone, Debug, Default)]
pub(super) struct Clock {
    reading: Option<ClockReading>,
}

#[derive(Clone, Copy, Debug)]
struct ClockReading {
    shown: Wall,
    at: Instant,
    /// This node's clock or a member's has jumped during this run.
    has_jumped: bool,
}

/// How far a member's wall clock is ahead of this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockOffset {
    /// Negative if the member's clock is behind.
    pub ahead_ms: i64,
    /// Error bound: half the round trip plus 3 ms.
    pub within: Duration,
    /// When the sample was taken.
    pub at: Instant,
}

impl ClockOffset {
    /// Assumes that the member read its clock halfway through the round trip.
    fn from_sample(theirs: Wall, ours: Wall, rtt: Duration, now: Instant) -> Self {
        let half = rtt / 2;
        let half_ms = i64::try_from(half.as_millis()).unwrap_or(i64::MAX);
        let ahead_ms = theirs.0.saturating_sub(ours.0.saturating_sub(half_ms));
        Self { ahead_ms, within: half + ROUNDING, at: now }
    }

    /// Whether the two clocks show about the same time.
    pub(super) const fn is_tolerable(&self) -> bool {
        self.ahead_ms.unsigned_abs() <= TOLERANCE_MS
    }

    /// The error bound at `now`, which grows because clocks drift.
    fn within_at(&self, now: Instant) -> Duration {
        self.within + now.since(self.at) / DRIFT_DIVISOR
    }

    /// Whether the error bounds explain the difference between the two samples.
    fn agrees_with(&self, later: &Self) -> bool {
        let difference = Duration::from_millis(self.ahead_ms.abs_diff(later.ahead_ms));
        difference <= self.within_at(later.at) + later.within
    }
}

impl Clock {
    /// Sets the wall clock, which then advances with the monotonic clock.
    pub(super) fn set(&mut self, core: &Core, shown: Wall, now: Instant) {
        let jumps = self.wall(core, now).is_some_and(|expected| expected.0.abs_diff(shown.0) > TOLERANCE_MS);
        self.reading = Some(ClockReading { shown, at: now, has_jumped: jumps || self.has_jumped() });
    }

    /// Whether this node's clock or a member's has jumped during this run. Nobody knows whether it was right before or
    /// after, so times from both sides of the jump cannot be compared.
    pub(super) fn has_jumped(&self) -> bool {
        self.reading.is_some_and(|reading| reading.has_jumped)
    }

    pub(super) fn wall(&self, core: &Core, now: Instant) -> Option<Wall> {
        let ClockReading { shown, at, .. } = self.reading?;
        let since = now.since(at);
        planted!(core.faults, ClockStandsStill, let since = Duration::ZERO);
        Some(Wall(shown.0.saturating_add(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))))
    }

    /// Takes a sample from the time in a member's reply. It replaces the stored one if it is at least as precise as
    /// that one is by now, or if a clock was stepped.
    pub(super) fn compare(
        &mut self,
        core: &mut Core,
        member: &NodeId,
        theirs: Option<Wall>,
        rtt: Duration,
        now: Instant,
    ) {
        let (Some(theirs), Some(ours)) = (theirs, self.wall(core, now)) else {
            return;
        };
        let Some(entry) = core.table.get_mut(member) else {
            return;
        };

        let sample = ClockOffset::from_sample(theirs, ours, rtt, now);
        let stored = &mut entry.contact_mut().clock;
        let Some(earlier) = *stored else {
            *stored = Some(sample);
            return;
        };

        let was_stepped = !earlier.agrees_with(&sample);
        sometimes!("clock seen to be set", was_stepped);
        if was_stepped || sample.within <= earlier.within_at(now) {
            *stored = Some(sample);
        }

        let has_jumped = was_stepped && earlier.ahead_ms.abs_diff(sample.ahead_ms) > TOLERANCE_MS;
        if has_jumped && let Some(reading) = &mut self.reading {
            reading.has_jumped = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Instant {
        Instant::from_micros(seconds * 1_000_000)
    }

    #[test]
    fn offset_error_is_half_the_round_trip() {
        let offset = ClockOffset::from_sample(Wall(10_500), Wall(10_000), Duration::from_millis(100), at(1));
        assert_eq!((offset.ahead_ms, offset.within), (550, Duration::from_millis(53)));
        let behind = ClockOffset::from_sample(Wall(9_000), Wall(10_000), Duration::ZERO, at(1));
        assert_eq!((behind.ahead_ms, behind.within), (-1_000, Duration::from_millis(3)));
        let absurd = ClockOffset::from_sample(Wall(i64::MAX), Wall(i64::MIN), Duration::MAX, at(1));
        assert_eq!(absurd.ahead_ms, i64::MAX);
    }

    #[test]
    fn drift_is_distinguished_from_a_step() {
        let offset = |ms, rtt, s| ClockOffset::from_sample(Wall(ms), Wall(0), Duration::from_millis(rtt), at(s));
        let held = offset(0, 10, 0);
        assert!(held.agrees_with(&offset(0, 200, 1)), "less sharp, but the same");
        assert!(!held.agrees_with(&offset(500, 10, 1)), "half a second cannot come of drift so soon");
        assert!(held.agrees_with(&offset(500, 10, 1_000)), "but in a quarter of an hour");
        assert!(
            held.within_at(at(100)) > offset(0, 20, 100).within,
            "what is old gives way to what is nearly as sharp"
        );
    }
}
