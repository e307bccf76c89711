//! Plants bugs of the engine in whole servers.

use knot_engine::Fault;
use knot_sim::checker::Invariant;
use knot_sim::l2::{Planted, run};
use knot_sim::scenario::Scenario;

use crate::scenarios::{assert_passes, violates};

/// The scenario passes, and each planted bug violates its invariant.
pub(crate) fn assert_holds_unless(scenario: &Scenario, planted: &[(Fault, Invariant)]) {
    assert_passes("without a bug", &run(scenario.clone(), Planted::default()));
    for &(fault, broken) in planted {
        let report = run(scenario.clone(), Planted { faults: fault.into(), ..Planted::default() });
        assert!(violates(&report, broken), "{fault:?}: {:#?}", report.violations);
    }
}
