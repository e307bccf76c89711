//! Turns a panic in a run into a violation.

use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;

use knot_engine::marks;

use crate::results::report::Report;
use crate::scenario::Scenario;

/// Silences Automerge's panics on forged changes, which the engine catches. An uncaught one is still a violation.
pub(crate) fn hush_automerge() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = take_hook();
        set_hook(Box::new(move |info| {
            if !info.location().is_some_and(|location| location.file().contains("/automerge-")) {
                previous_hook(info);
            }
        }));
    });
}

/// Runs a scenario, converting a panic into a violation.
pub(crate) fn caught(scenario: Scenario, run: impl FnOnce(Scenario) -> Report) -> Report {
    let seed = scenario.seed;
    let nodes = scenario.nodes.len();
    hush_automerge();

    // Discard the coverage marks from this thread's previous run.
    let _ = marks::take();
    let report = catch_unwind(AssertUnwindSafe(|| run(scenario)));
    let report = report.unwrap_or_else(|panic| Report::panicked(seed, nodes, panic.as_ref()));
    let hits = marks::take();
    Report { marks: hits.iter().map(|(mark, _)| mark).collect(), ..report }
}
