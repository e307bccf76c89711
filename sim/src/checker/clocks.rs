//! A server's estimate of each peer's clock offset is accurate.

use std::time::Duration;

use knot_engine::membership::{ClockOffset, Member};

use super::{Context, Invariant};

/// Readings are truncated to milliseconds.
const ROUNDING: Duration = Duration::from_millis(1);

/// The true offset between two wall clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TrueOffset {
    pub(crate) ahead_ms: i64,
    /// The maximum drift since the estimate.
    pub(crate) drift: Duration,
}

/// Compares a server's estimate with the true offset. Neither clock may have been set since the estimate.
pub(crate) fn check_clocks(
    cx: &mut Context<'_>,
    node: usize,
    member: &Member,
    estimate: ClockOffset,
    actual: TrueOffset,
) {
    let difference = Duration::from_millis(estimate.ahead_ms.abs_diff(actual.ahead_ms));
    if difference > estimate.within + actual.drift + ROUNDING {
        cx.report(Invariant::ClocksCompared, node, || {
            let name = &member.record.name;
            format!(
                "estimates the clock offset of {name} as {} ms within {:?}; it is {} ms",
                estimate.ahead_ms, estimate.within, actual.ahead_ms
            )
        });
    }
}
