//! Expiry under faults, in simulation.

use knot_sim::l2::expiry::{Sabotage, run, scenario};
use knot_sim::scenario::FaultKind;

use crate::sabotage::is_found;

/// Asserts that the checker finds the bug in one of the first eight seeds whose first fault `fits`.
fn assert_found(sabotage: Sabotage, fits: impl Fn(&FaultKind) -> bool) {
    let seeds = (0..).filter(|seed| fits(&scenario(*seed).faults[0].kind)).take(8);
    let finds = |seed| run(seed, Some(sabotage)).violations.iter().any(|it| it.detail.contains("was renewed"));
    assert!(is_found(sabotage, seeds, finds), "{sabotage:?} is not found");
}

#[test]
fn a_seed_passes() {
    let _processors = crate::share_processors();
    let report = run(0, None);
    assert!(report.violations.is_empty(), "{:#?}", report.violations);
    assert!(report.counts.acknowledged > 200, "{:?}", report.counts);
}

#[test]
fn a_delete_without_a_check_is_found() {
    let _processors = crate::share_processors();
    assert_found(Sabotage::ExpiryUnchecked, |kind| matches!(kind, FaultKind::Partition { .. }));
}

#[test]
fn a_delete_by_a_partitioned_server_is_found() {
    let _processors = crate::share_processors();
    assert_found(Sabotage::MinorityExpires, |kind| matches!(kind, FaultKind::Partition { .. }));
}

#[test]
fn a_delete_by_a_wrong_clock_is_found() {
    let _processors = crate::share_processors();
    assert_found(Sabotage::OwnClockTrusted, |kind| matches!(kind, FaultKind::Clock { offset_s: 1.., .. }));
}
