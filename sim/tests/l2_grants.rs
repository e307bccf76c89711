//! Grants in simulation.

use knot_sim::checker::Invariant::{self, NoPhantom, ScopeEntitlement};
use knot_sim::l2::grants::{Sabotage, run};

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
        assert!(report.counts.acknowledged > 50, "{:?}", report.counts);
    }
    assert_eq!(reports[0].trace, reports[1].trace);
}

#[test]
fn documents_of_another_user_are_found() {
    let expected = [
        (ScopeEntitlement, "response of Session"),
        (ScopeEntitlement, "received bytes"),
        (NoPhantom, "without a grant"),
    ];
    assert_found(Sabotage::UserIdIgnored, &expected);
}

#[test]
fn a_token_that_exceeds_its_grants_is_found() {
    assert_found(Sabotage::TokenGrantsIgnored, &[(ScopeEntitlement, "response of Token")]);
}

#[test]
fn a_leaked_name_is_found() {
    assert_found(Sabotage::AllAnnounced, &[(ScopeEntitlement, "received bytes")]);
}

#[test]
fn a_kept_document_is_found() {
    assert_found(Sabotage::LostDocumentsKept, &[(ScopeEntitlement, "not removed")]);
}
