//! Level 2: the corpus, and planted bugs in longer scenarios.

use knot_engine::Fault;
use knot_sim::checker::Invariant;
use knot_sim::l2::{Defect, Planted, run};
use knot_sim::scenario::Scenario;

use crate::corpus;
use crate::faults::assert_holds_unless;
use crate::scenarios::{assert_passes, built_in, scenario, violates};

#[test]
fn the_corpus_passes() {
    let files = corpus("corpus-level-2");
    assert!(files.len() >= 2);
    for file in files {
        let text = std::fs::read_to_string(&file).expect("readable");
        assert_passes(&file.display().to_string(), &run(scenario(&text), Planted::default()));
    }
}

#[test]
fn messages_from_future_releases_are_ignored() {
    assert_holds_unless(&built_in("half-upgraded"), &[(Fault::UnknownRefused, Invariant::HonestAccepted)]);
}

/// Each defect violates the invariant under its recorded seed.
fn assert_found(text: &str, invariant: Invariant, recorded: &[(Defect, u64)]) {
    for &(defect, seed) in recorded {
        let report = run(Scenario { seed, ..scenario(text) }, Planted { defect: Some(defect), ..Planted::default() });
        assert!(
            violates(&report, invariant),
            "seed {seed} no longer finds {defect:?}; \
             `cargo test --workspace --test full l2::bugs_in -- --nocapture` prints a seed that does"
        );
    }
}

#[test]
fn bugs_in_accounts_are_found() {
    let recorded = [
        (Defect::NamesByArrival, 2),
        (Defect::DeletedUserReturns, 5),
        (Defect::UseUnrevokes, 17),
        (Defect::LastAdministratorGoes, 1),
    ];
    assert_eq!(recorded.map(|(defect, _)| defect), Defect::IN_ACCOUNTS);
    assert_found(include_str!("../../corpus-level-2/administrators-apart.toml"), Invariant::Accounts, &recorded);
}

#[test]
fn bugs_in_spaces_are_found() {
    let recorded = [(Defect::DeletedSpaceReturns, 2), (Defect::SilentIsTakenOver, 2), (Defect::StartIsRepeated, 0)];
    assert_eq!(recorded.map(|(defect, _)| defect), Defect::IN_SPACES);
    assert_found(include_str!("../../corpus-level-2/tenants-briefly-partitioned.toml"), Invariant::Spaces, &recorded);
}
