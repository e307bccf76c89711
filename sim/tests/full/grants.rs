//! Grants in simulation.

use knot_sim::checker::Invariant::{NoPhantom, ScopeEntitlement};
use knot_sim::l2::grants::{Sabotage, run};

use crate::sabotage::assert_found;

#[test]
fn seeds_pass_and_repeat() {
    let _processors = crate::share_processors();
    let reports = [0, 0, 3].map(|seed| run(seed, None));
    for report in &reports {
        assert!(report.violations.is_empty(), "seed {}: {:#?}", report.seed, report.violations);
        assert!(report.counts.acknowledged > 20, "{:?}", report.counts);
    }
    assert_eq!(reports[0].trace, reports[1].trace);
}

#[test]
fn documents_of_another_user_are_found() {
    let _processors = crate::share_processors();
    let expected = [
        (ScopeEntitlement, "response of the session"),
        (ScopeEntitlement, "received bytes"),
        (NoPhantom, "without the right"),
    ];
    assert_found(run, Sabotage::UserIdIgnored, &expected);
}

#[test]
fn a_token_that_exceeds_its_grants_is_found() {
    let _processors = crate::share_processors();
    assert_found(run, Sabotage::TokenGrantsIgnored, &[(ScopeEntitlement, "response of the token")]);
}

#[test]
fn a_leaked_name_is_found() {
    let _processors = crate::share_processors();
    assert_found(run, Sabotage::AllAnnounced, &[(ScopeEntitlement, "received bytes")]);
}

#[test]
fn a_kept_document_is_found() {
    let _processors = crate::share_processors();
    assert_found(run, Sabotage::LostDocumentsKept, &[(ScopeEntitlement, "the final disk")]);
}
