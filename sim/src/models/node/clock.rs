//! A machine's clocks, which may drift and be set.
//!
//! `now` is always the simulator's true time. An engine sees only *local* time.

use std::time::Duration;

use knot_engine::{Instant, Wall};

use crate::models::workload;
use crate::scenario::NodeSpec;

const MILLION: i64 = 1_000_000;

/// A monotonic clock and a wall clock that drift together.
#[derive(Clone, Debug)]
pub(crate) struct Clock {
    drift_ppm: i64,
    /// How far the wall clock is set ahead.
    offset_s: i64,
    /// When the wall clock was last set.
    pub(crate) set_at: Instant,
}

impl Clock {
    pub(super) fn new(spec: &NodeSpec) -> Self {
        Self { drift_ppm: spec.clock_drift_ppm, offset_s: spec.clock_offset_s, set_at: Instant::ZERO }
    }

    /// Sets the wall clock forward, or back if `by_s` is negative.
    pub(super) fn shift(&mut self, by_s: i64, now: Instant) {
        self.offset_s += by_s;
        self.set_at = now;
    }

    /// The local monotonic time.
    pub(crate) fn read(&self, now: Instant) -> Instant {
        if self.drift_ppm == 0 {
            return now;
        }
        Instant::from_micros(scale(now.as_micros(), MILLION + self.drift_ppm, MILLION))
    }

    /// The local wall time.
    pub(crate) fn wall(&self, now: Instant) -> Wall {
        let since_ms = i64::try_from(self.read(now).as_micros() / 1_000).unwrap_or(i64::MAX);
        Wall(workload::WALL_ORIGIN_MS + since_ms + self.offset_s * 1_000)
    }

    /// The maximum relative drift over `time`.
    pub(crate) fn drift_from(&self, other: &Self, time: Duration) -> Duration {
        let ppm = self.drift_ppm.unsigned_abs() + other.drift_ppm.unsigned_abs();
        let micros = time.as_micros() * u128::from(ppm) / u128::from(MILLION.unsigned_abs());
        Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    /// The timestamp that identifies write `id`.
    pub(crate) fn wall_of(&self, id: u32) -> Wall {
        workload::wall(id, self.offset_s)
    }

    /// The true time at which the clock shows `local`: the inverse of [`Self::read`], rounded up.
    pub(crate) fn shows_at(&self, local: Instant) -> Instant {
        if self.drift_ppm == 0 {
            return local;
        }

        let mut at = Instant::from_micros(scale(local.as_micros(), MILLION, MILLION + self.drift_ppm));
        while self.read(at) < local {
            at = at + Duration::from_micros(1);
        }
        at
    }
}

fn scale(micros: u64, numerator: i64, denominator: i64) -> u64 {
    let scaled = i128::from(micros) * i128::from(numerator) / i128::from(denominator);
    u64::try_from(scaled).unwrap_or(u64::MAX)
}
