//! An engine's counters match the simulator's observations.

use knot_engine::{Instant, Stats};

use super::{Checkers, Invariant};

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) edits: u64,
    pub(crate) reads: u64,
    pub(crate) batches: u64,
    pub(crate) repairs: u64,
}

impl Checkers {
    pub(crate) fn check_disk(&mut self, node: usize, reported: bool, is: bool, now: Instant) {
        if reported != is {
            let full = |is: bool| if is { "full" } else { "not full" };
            let detail = || format!("reports its disk as {}, but it is {}", full(reported), full(is));
            self.report(Invariant::ViewsAgree, now, node, detail);
        }
    }

    pub(crate) fn check_counted(&mut self, node: usize, stats: &Stats, seen: Tally, has_denied: bool, now: Instant) {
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
                self.report(Invariant::ViewsAgree, now, node, detail);
            }
        }
    }
}
