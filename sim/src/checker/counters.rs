//! An engine's counters match the simulator's observations.

use knot_engine::Stats;

use super::{Context, Invariant};
use crate::models::node::Tally;

pub(crate) fn check_disk(cx: &mut Context<'_>, node: usize, reported: bool, is: bool) {
    if reported != is {
        let full = |is: bool| if is { "full" } else { "not full" };
        let detail = || format!("reports its disk as {}, but it is {}", full(reported), full(is));
        cx.report(Invariant::ViewsAgree, node, detail);
    }
}

pub(crate) fn check_counted(cx: &mut Context<'_>, node: usize, stats: &Stats, seen: Tally, has_denied: bool) {
    let refutations = if has_denied { stats.refutations.max(1) } else { 0 };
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
