//! Leaves in simulation.

use knot_sim::checker::Invariant::{AcknowledgedKept, Convergence, HistoryBounded, NoPhantom, ScopeEntitlement};
use knot_sim::l2::leaves::{Sabotage, run};

use crate::sabotage::assert_found;

#[test]
fn seeds_pass_and_repeat() {
    let _processors = crate::share_processors();
    let reports = [0, 0, 3].map(|seed| run(seed, None));
    for report in &reports {
        assert!(report.violations.is_empty(), "seed {}: {:#?}", report.seed, report.violations);
        assert!(report.account.kept > 50 && report.settled_us.is_some(), "{:?}", report.account);
    }
    assert!(reports.iter().any(|report| report.counts.refused > 0));
    assert_eq!(reports[0].trace, reports[1].trace);
    assert_ne!(reports[0].trace, reports[2].trace);
}

#[test]
fn forbidden_data_and_edits_are_found() {
    let _processors = crate::share_processors();
    let places = ["the memory", "the received bytes", "the commits", "the final disk"];
    let mut expected = places.map(|place| (ScopeEntitlement, place)).to_vec();
    expected.push((NoPhantom, "without the right"));
    assert_found(run, Sabotage::RightsKept, &expected);
}

#[test]
fn lost_changes_are_found() {
    let _processors = crate::share_processors();
    assert_found(run, Sabotage::RefusalsHidden, &[(AcknowledgedKept, "neither visible nor listed")]);
}

#[test]
fn a_leaf_that_keeps_a_purged_document_is_found() {
    let _processors = crate::share_processors();
    assert_found(run, Sabotage::PurgeForgotten, &[(Convergence, "the leaf's status")]);
}

#[test]
fn a_diverging_leaf_is_found() {
    let _processors = crate::share_processors();
    assert_found(run, Sabotage::CollectionIgnored, &[(Convergence, "has the etag")]);
}

#[test]
fn blocked_trimming_is_found() {
    let _processors = crate::share_processors();
    assert_found(run, Sabotage::LeafIsMember, &[(HistoryBounded, "while a leaf is away")]);
}
