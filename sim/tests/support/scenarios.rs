//! Loads scenarios, and judges their reports.

use knot_sim::checker::Invariant;
use knot_sim::library::named;
use knot_sim::report::Report;
use knot_sim::scenario::Scenario;

pub(crate) fn scenario(text: &str) -> Scenario {
    Scenario::from_toml(text).expect("a scenario")
}

pub(crate) fn built_in(name: &str) -> Scenario {
    scenario(named(name).expect("it is in the library").text)
}

pub(crate) fn assert_passes(name: &str, report: &Report) {
    assert!(report.violations.is_empty(), "{name}: {:#?}", report.violations);
    assert!(report.counts.acknowledged > 0, "{name}: {report:#?}");
    assert!(report.settled_us.is_some(), "{name}: {report:#?}");
}

pub(crate) fn violates(report: &Report, invariant: Invariant) -> bool {
    report.violations.iter().any(|violation| violation.invariant == invariant)
}
