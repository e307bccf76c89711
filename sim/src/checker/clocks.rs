//! A server's estimate of each peer's clock offset is accurate.

use std::time::Duration;

use knot_engine::Instant;
use knot_engine::membership::{ClockOffset, Member};

use super::{Checkers, Invariant};

/// Readings are truncated to milliseconds.
const ROUNDING: Duration = Duration::from_millis(1);

/// The true offset between two wall clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clocks {
    pub(crate) ahead_ms: i64,
    /// The maximum drift since the estimate.
    pub(crate) drift: Duration,
}

impl Checkers {
    /// Neither clock may have been set since the estimate.
    pub(crate) fn check_clocks(
        &mut self,
        node: usize,
        member: &Member,
        seen: ClockOffset,
        shown: Clocks,
        now: Instant,
    ) {
        let difference = Duration::from_millis(seen.ahead_ms.abs_diff(shown.ahead_ms));
        if difference > seen.within + shown.drift + ROUNDING {
            self.report(Invariant::ClocksCompared, now, node, || {
                let (name, within) = (&member.record.name, seen.within);
                let (estimate, is) = (seen.ahead_ms, shown.ahead_ms);
                format!("estimates the clock offset of {name} as {estimate} ms within {within:?}; it is {is} ms")
            });
        }
    }
}
