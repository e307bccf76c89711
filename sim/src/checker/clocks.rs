//! A server's estimate of each peer's clock offset is accurate.

use std::time::Duration;

use knot_engine::membership::{ClockOffset, Member};

use super::{Context, Invariant};

/// Readings are truncated to milliseconds.
const ROUNDING: Duration = Duration::from_millis(1);

/// The true offset between two wall clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clocks {
    pub(crate) ahead_ms: i64,
    /// The maximum drift since the estimate.
    pub(crate) drift: Duration,
}

/// Neither clock may have been set since the estimate.
pub(crate) fn check_clocks(cx: &mut Context<'_>, node: usize, member: &Member, seen: ClockOffset, shown: Clocks) {
    let difference = Duration::from_millis(seen.ahead_ms.abs_diff(shown.ahead_ms));
    if difference > seen.within + shown.drift + ROUNDING {
        cx.report(Invariant::ClocksCompared, node, || {
            let (name, within) = (&member.record.name, seen.within);
            let (estimate, is) = (seen.ahead_ms, shown.ahead_ms);
            format!("estimates the clock offset of {name} as {estimate} ms within {within:?}; it is {is} ms")
        });
    }
}
