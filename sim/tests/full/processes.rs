//! Long runs of real processes.

use knot_sim::l3;

use crate::host::{BINARY, machine};
use crate::scenarios::built_in;

#[test]
fn a_server_that_runs_twice_loses_nothing() {
    let Some(_machine) = machine() else { return };
    let mut twice = built_in("folder-copied");
    twice.quiet_at_ms = 18_000;
    (twice.faults[0].at_ms, twice.faults[0].for_ms) = (3_000, Some(10_000));
    twice.operations.retain(|operation| operation.at_us < 16_000_000);
    let report = l3::run(twice, &BINARY).expect("the host works");
    assert!(report.violations.is_empty(), "{:#?}", report.violations);
    assert!(report.account.kept > 40 && report.counts.crashes >= 2, "{report:#?}");
}
