//! Level 2: whole servers in simulation.

use knot_engine::Fault;
use knot_measure::sampled;
use knot_sim::checker::Invariant;
use knot_sim::l2::{Defect, Planted, run};
use knot_sim::level::Level;
use knot_sim::scenario::{Length, Shape};

use crate::faults::assert_holds_unless;
use crate::scenarios::{assert_passes, scenario, violates};

const CUT_OFF: &str = include_str!("../../corpus-level-2/dark-while-cut-off.toml");

#[test]
fn generated_scenarios_pass() {
    let shape = Shape { length: Some(Length::Short), nodes: Some(4), ..Shape::default() };
    for seed in 0..sampled(4) {
        let report = Level::Servers.run(Level::Servers.generate(seed, &shape), Default::default());
        assert_passes(&format!("seed {seed}"), &report.expect("it is built"));
    }
}

#[test]
fn bugs_in_and_around_the_engine_are_found() {
    let around = |defect| Planted { defect: Some(defect), ..Planted::default() };
    let in_engine = Planted { faults: Fault::AckBeforePersist.into(), ..Planted::default() };
    for planted in [in_engine, around(Defect::AnsweredUnwritten), around(Defect::JournalUnsynced)] {
        let report = run(scenario(CUT_OFF), planted);
        assert!(violates(&report, Invariant::AcknowledgedKept), "{planted:?}: {:#?}", report.violations);
    }
}

#[test]
fn trimmed_documents_equal_their_full_history() {
    const REWRITTEN: &str = "
        quiet_at_ms = 5000
        bounds = { history_ms = 1000, versions = 1 }
        nodes = [{ name = 'a', zone = 'gb' }, { name = 'b', zone = 'us' }]
        clients = [{ every_ms = 50, from_ms = 1000, collection = 'jobs', keys = 1, actions = ['put', 'put', 'delete', 'read'] }]
    ";
    assert_holds_unless(&scenario(REWRITTEN), &[(Fault::DeletedStillShown, Invariant::ReplayEqual)]);
}

#[test]
fn an_unchecked_precondition_is_found() {
    let patches = scenario(include_str!("../../corpus-level-2/conditional-patches.toml"));
    let report = run(patches, Planted { defect: Some(Defect::ConditionUnchecked), ..Planted::default() });
    assert!(violates(&report, Invariant::PreconditionHeld), "{:#?}", report.violations);
}

#[test]
fn a_panic_in_any_task_ends_the_run() {
    const FIRST_STARTS_LATE: &str = "
        quiet_at_ms = 5000
        nodes = [{ name = 'a', zone = 'gb', start_at_ms = 3000 }, { name = 'b', zone = 'gb' }]
    ";
    let planted = Planted { defect: Some(Defect::CommitterPanics), ..Planted::default() };
    let report = run(scenario(FIRST_STARTS_LATE), planted);
    let [violation] = &report.violations[..] else { panic!("{:#?}", report.violations) };
    assert_eq!(violation.invariant, Invariant::NoPanic);
    assert!(violation.detail.starts_with("planted: ") && violation.detail.contains("committer.rs"), "{violation}");
    assert!(violation.to_string().contains(" on n1"), "{violation}");
}
