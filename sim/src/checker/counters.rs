//! An engine's counters match the simulator's observations.

use knot_engine::Stats;

use super::{Context, Invariant};
use crate::models::node::Tally;

/// Checks that an engine knows whether its disk is full.
pub(crate) fn check_disk(cx: &mut Context<'_>, node: usize, reports_full: bool, is_full: bool) {
    if reports_full != is_full {
        let describe = |full: bool| if full { "full" } else { "not full" };
        cx.report(Invariant::ViewsAgree, node, || {
            format!("reports its disk as {}, but it is {}", describe(reports_full), describe(is_full))
        });
    }
}

/// Compares an engine's statistics with the simulator's own tally.
pub(crate) fn check_counted(cx: &mut Context<'_>, node: usize, stats: &Stats, seen: Tally, has_refuted: bool) {
    // The simulator knows only whether the server has refuted a suspicion, not how often.
    let refutations = if has_refuted { stats.refutations.max(1) } else { 0 };

    for (what, counted, happened) in [
        ("edits", stats.edits, seen.edits),
        ("reads", stats.reads, seen.reads),
        ("batches", stats.batches, seen.batches),
        ("repairs", stats.repairs, seen.repairs),
        ("refutations", stats.refutations, refutations),
    ] {
        if counted != happened {
            let detail = || format!("counts {counted} {what}, expected {happened}");
            cx.report(Invariant::ViewsAgree, node, detail);
        }
    }
}
