//! Messages from honest servers are never dropped as invalid.
//!
//! An engine counts the input that it drops, by reason. A server is *honest* unless the scenario makes it send forged
//! frames.

use knot_engine::Stats;

use super::{Context, Invariant};

/// Drop reasons that must never occur.
const FORBIDDEN_DROPS: [&str; 2] = ["claim that its subject disowns", "malformed datagram"];
/// A drop reason that may occur only with a hostile member.
const MALFORMED: &str = "malformed frame";
/// The engine's drop reasons for caught panics.
const PANICS: [&str; 2] = ["edit panicked", "read panicked"];

/// Checks an engine's counts of dropped messages. `all_honest` is false if the run has a hostile member.
pub(crate) fn check_honest(cx: &mut Context<'_>, node: usize, stats: &Stats, all_honest: bool) {
    for reason in FORBIDDEN_DROPS {
        check_never_dropped(cx, node, stats, reason);
    }
    if all_honest {
        check_never_dropped(cx, node, stats, MALFORMED);
    }
}

fn check_never_dropped(cx: &mut Context<'_>, node: usize, stats: &Stats, reason: &'static str) {
    let count = stats.drops.get(reason).copied().unwrap_or_default();
    if count > 0 {
        cx.report(Invariant::HonestBelieved, node, || format!("dropped {count} honest messages as: {reason}"));
    }
}

/// A panic is a violation even if the engine catches it.
pub(crate) fn check_panics(cx: &mut Context<'_>, node: usize, stats: &Stats) {
    for what in PANICS {
        if stats.drops.get(what).is_some_and(|count| *count > 0) {
            cx.report(Invariant::NoPanic, node, || format!("caught a panic: {what}"));
        }
    }
}
