//! Messages from honest servers are never dropped as invalid.

use knot_engine::Stats;

use super::{Context, Invariant};

/// Drop reasons that must never occur.
const DISHONEST: [&str; 2] = ["claim that its subject disowns", "malformed datagram"];
/// Allowed only with a hostile member.
const MALFORMED: &str = "malformed frame";
/// The engine's drop reasons for caught panics.
const PANICS: [&str; 2] = ["edit panicked", "read panicked"];

pub(crate) fn check_honest(cx: &mut Context<'_>, node: usize, stats: &Stats, all_honest: bool) {
    for what in DISHONEST.into_iter().chain(all_honest.then_some(MALFORMED)) {
        let heard = stats.drops.get(what).copied().unwrap_or_default();
        if heard > 0 {
            let detail = || format!("dropped {heard} honest messages as: {what}");
            cx.report(Invariant::HonestBelieved, node, detail);
        }
    }
}

pub(crate) fn check_panics(cx: &mut Context<'_>, node: usize, stats: &Stats) {
    for what in PANICS {
        if stats.drops.get(what).is_some_and(|count| *count > 0) {
            cx.report(Invariant::NoPanic, node, || format!("caught a panic: {what}"));
        }
    }
}
