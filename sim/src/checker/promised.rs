//! The time limits in a scenario's `promises` table.

use std::time::Duration;

use super::{Context, Invariant};

pub(crate) fn check_promised(
    cx: &mut Context<'_>,
    node: usize,
    within_ms: Option<u64>,
    took: Duration,
    what: impl FnOnce() -> String,
) {
    if let Some(within) = within_ms.map(Duration::from_millis).filter(|within| took > *within) {
        cx.report(Invariant::Promised, node, || format!("{} after {took:?}; the scenario allows {within:?}", what()));
    }
}
