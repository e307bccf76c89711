//! The time limits in a scenario's `promises` table.

use std::time::Duration;

use super::{Context, Invariant};

/// Reports `what` if it took longer than `within_ms`. A scenario without that limit always passes.
pub(crate) fn check_promised(
    cx: &mut Context<'_>,
    node: usize,
    within_ms: Option<u64>,
    took: Duration,
    what: impl FnOnce() -> String,
) {
    let Some(within) = within_ms.map(Duration::from_millis) else { return };
    if took > within {
        cx.report(Invariant::Promised, node, || format!("{} after {took:?}; the scenario allows {within:?}", what()));
    }
}
