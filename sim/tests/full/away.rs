//! Servers and leaves that were away, in simulation.

use knot_sim::checker::Invariant::{self, AcknowledgedKept, Answered, NoPhantom, ReadsOwnWrites};
use knot_sim::l2::away::{Absence, Sabotage, absences, run};

use crate::sabotage::is_found;

/// Searches the seeds that begin with a fitting absence for this violation.
fn assert_found(sabotage: Sabotage, fits: impl Fn(&Absence) -> bool, (invariant, words): (Invariant, &str)) {
    let seeds = (0..).filter(|seed| fits(&absences(*seed)[0])).take(12);
    let finds = |seed| {
        let violations = run(seed, Some(sabotage)).violations;
        violations.iter().any(|violation| violation.invariant == invariant && violation.detail.contains(words))
    };
    assert!(is_found(sabotage, seeds, finds), "{sabotage:?} does not cause {invariant:?} with {words:?}");
}

fn returns_twice(absence: &Absence) -> bool {
    matches!(absence, Absence::Partitioned { restores: 1.., .. })
}

#[test]
fn a_seed_passes_and_repeats() {
    let _processors = crate::share_processors();
    let [first, second] = [0, 0].map(|seed| run(seed, None));
    assert!(first.violations.is_empty(), "{:#?}", first.violations);
    assert!(first.account.kept > 300 && first.account.never_read == 0, "{:?}", first.account);
    assert_eq!(first.trace, second.trace);
}

#[test]
fn a_replacement_that_purges_a_live_document_is_found() {
    let _processors = crate::share_processors();
    let is_restored = |absence: &Absence| matches!(absence, Absence::Replaced { backup_of: Some(_), .. });
    assert_found(Sabotage::JoinerTrims, is_restored, (AcknowledgedKept, "global/jobs/"));
}

#[test]
fn a_newcomer_that_outranks_the_cluster_is_found() {
    let _processors = crate::share_processors();
    let is_empty = |absence: &Absence| matches!(absence, Absence::Replaced { backup_of: None, .. });
    assert_found(Sabotage::JoinerTrims, is_empty, (AcknowledgedKept, "was on every server"));
}

#[test]
fn a_request_before_the_replay_is_found() {
    let _processors = crate::share_processors();
    let returns = |absence: &Absence| matches!(absence, Absence::Partitioned { .. });
    assert_found(Sabotage::ReplayUnawaited, returns, (ReadsOwnWrites, "[own writes]"));
}

#[test]
fn a_second_replay_is_found() {
    let _processors = crate::share_processors();
    assert_found(Sabotage::ReplayUnrecorded, returns_twice, (NoPhantom, "[at most once]"));
}

#[test]
fn a_creator_that_is_never_purged_is_found() {
    let _processors = crate::share_processors();
    assert_found(Sabotage::CreatorKept, returns_twice, (Answered, "[token arrives]"));
}

#[test]
fn a_leaf_that_erases_the_last_copy_is_found() {
    let _processors = crate::share_processors();
    let loses_tokens = |absence: &Absence| matches!(absence, Absence::ClusterRestored { loses_tokens: true, .. });
    assert_found(Sabotage::LeafErases, loses_tokens, (AcknowledgedKept, "neither visible nor listed"));
}
