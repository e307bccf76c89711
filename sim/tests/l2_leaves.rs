//! Leaves in simulation.

use knot_sim::checker::Invariant::{
    self, AcknowledgedKept, Convergence, DeletedStaysDeleted, HistoryBounded, NoPhantom, ScopeEntitlement,
};
use knot_sim::l2::leaves::{Sabotage, run};

/// Searches seeds until each invariant was violated with its words.
fn assert_found(sabotage: Sabotage, expected: &[(Invariant, &str)]) {
    let mut missing = expected.to_vec();
    for seed in 0..20 {
        for violation in run(seed, Some(sabotage)).violations {
            missing.retain(|(invariant, words)| violation.invariant != *invariant || !violation.detail.contains(words));
        }
        if missing.is_empty() {
            return println!("{sabotage:?} is found by seed {seed}");
        }
    }
    panic!("{sabotage:?} does not cause {missing:?}");
}

#[test]
fn seeds_pass_and_repeat() {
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
    let places = ["in the leaf's memory", "in the leaf's received bytes", "in the leaf's disk", "not removed"];
    let mut expected = places.map(|place| (ScopeEntitlement, place)).to_vec();
    expected.push((NoPhantom, "without the right"));
    assert_found(Sabotage::RightsKept, &expected);
}

#[test]
fn lost_changes_are_found() {
    assert_found(Sabotage::RefusalsHidden, &[(AcknowledgedKept, "neither kept nor listed")]);
}

#[test]
fn a_resurrection_is_found() {
    assert_found(Sabotage::PurgeForgotten, &[(DeletedStaysDeleted, "is back")]);
}

#[test]
fn a_diverging_leaf_is_found() {
    assert_found(Sabotage::CollectionIgnored, &[(Convergence, "instead of")]);
}

#[test]
fn blocked_trimming_is_found() {
    assert_found(Sabotage::LeafIsMember, &[(HistoryBounded, "while a leaf is away")]);
}
