//! Level 2: whole servers in simulation.

use std::path::Path;
use std::process::Command;

use knot_engine::{Fault, ValueFault};
use knot_sim::checker::Invariant;
use knot_sim::l2::{Defect, Planted, run};
use knot_sim::level::Level;
use knot_sim::library::named;
use knot_sim::report::Report;
use knot_sim::scenario::{Length, Scenario, Shape};

use crate::sabotage;

const CUT_OFF: &str = include_str!("../corpus-level-2/dark-while-cut-off.toml");

fn scenario(text: &str) -> Scenario {
    Scenario::from_toml(text).expect("a scenario")
}

fn assert_passes(name: &str, report: &Report) {
    assert!(report.violations.is_empty(), "{name}: {:#?}", report.violations);
    assert!(report.counts.acknowledged > 0, "{name}: {report:#?}");
    assert!(report.settled_us.is_some(), "{name}: {report:#?}");
}

/// The scenario passes, and each planted bug violates its invariant.
fn assert_holds_unless(name: &str, planted: &[(Fault, Invariant)]) {
    assert_text_holds_unless(name, named(name).expect("it is in the library").text, planted);
}

fn assert_text_holds_unless(name: &str, text: &str, planted: &[(Fault, Invariant)]) {
    assert_passes(name, &run(scenario(text), Planted::default()));
    for &(fault, broken) in planted {
        let report = run(scenario(text), Planted { faults: fault.into(), ..Planted::default() });
        let is_found = report.violations.iter().any(|violation| violation.invariant == broken);
        assert!(is_found, "{fault:?}: {:#?}", report.violations);
    }
}

#[test]
fn operational_scenarios_pass() {
    for name in
        ["backup-restored", "clock-in-2099", "disk-full", "flapping-link", "machine-replaced", "rolling-restart"]
    {
        let text = named(name).expect("it is in the library").text;
        assert_passes(name, &run(scenario(text), Planted::default()));
    }
}

#[test]
fn generated_scenarios_pass() {
    let shape = Shape { length: Some(Length::Short), nodes: Some(4), ..Shape::default() };
    for seed in 0..4 {
        let report = Level::Servers.run(Level::Servers.generate(seed, &shape), Default::default());
        assert_passes(&format!("seed {seed}"), &report.expect("it is built"));
    }
}

#[test]
fn the_corpus_passes() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus-level-2");
    let files = std::fs::read_dir(folder).expect("the folder is there").map(|entry| entry.expect("readable").path());
    let ran = files.map(|path| {
        let text = std::fs::read_to_string(&path).expect("readable");
        assert_passes(&path.display().to_string(), &run(scenario(&text), Planted::default()));
    });
    assert!(ran.count() >= 2);
}

#[test]
fn a_read_of_a_stale_stored_value_is_found() {
    let text = named("trimmed-history").expect("it is in the library").text;
    let report = run(scenario(text), Planted { faults: ValueFault::StaleValue.into(), ..Planted::default() });
    let is_found = report.violations.iter().any(|violation| violation.invariant == Invariant::ReplayEqual);
    assert!(is_found, "{:#?}", report.violations);
}

#[test]
fn bugs_in_and_around_the_engine_are_found() {
    let around = |defect| Planted { defect: Some(defect), ..Planted::default() };
    let in_engine = Planted { faults: Fault::AckBeforePersist.into(), ..Planted::default() };
    for planted in [in_engine, around(Defect::AnsweredUnwritten), around(Defect::JournalUnsynced)] {
        let report = run(scenario(CUT_OFF), planted);
        let is_lost = report.violations.iter().any(|violation| violation.invariant == Invariant::AcknowledgedKept);
        assert!(is_lost, "{planted:?}: {:#?}", report.violations);
    }
}

#[test]
fn preconditions_are_enforced() {
    let edited = named("lists-edited-everywhere").expect("it is in the library").text;
    let report = run(scenario(edited), Planted::default());
    assert_passes("lists-edited-everywhere", &report);
    assert!(report.counts.refused > 0, "{report:#?}");
    let planted = Planted { defect: Some(Defect::ConditionUnchecked), ..Planted::default() };
    let report = run(scenario(edited), planted);
    let is_found = report.violations.iter().any(|violation| violation.invariant == Invariant::PreconditionHeld);
    assert!(is_found, "{:#?}", report.violations);
}

#[test]
fn an_eviction_lasts_until_readmission() {
    assert_holds_unless("evicted-server", &[(Fault::EvictedLetIn, Invariant::ShutOut)]);
}

#[test]
fn one_duplicate_process_is_fenced() {
    let planted =
        [(Fault::DoubleIgnored, Invariant::OneStepsBack), (Fault::FencedTakesEdits, Invariant::FencedTakesNone)];
    assert_holds_unless("folder-copied", &planted);
    let copied = named("folder-copied").expect("it is in the library").text;
    let with_spaces = Scenario { tenants: true, ..scenario(copied) };
    assert_eq!(Level::Servers.cannot_play(&with_spaces), ["clone"]);
}

#[test]
fn cluster_adoption_is_durable() {
    assert_holds_unless("set-up-alone", &[(Fault::AdoptionUnkept, Invariant::Convergence)]);
}

#[test]
fn servers_trim_and_purge_without_losing_or_reviving_anything() {
    let away = scenario(named("trimmed-while-away").expect("it is in the library").text);
    let report = run(away.clone(), Planted::default());
    assert_passes("trimmed-while-away", &report);
    assert!(report.counts.faults > away.faults.len() as u64, "no server was force-left");
    let drops = &report.counts.drops;
    assert!(drops["expired change"] > 100 && drops["expired tombstone"] > 10, "{drops:?}");
    let violations = run(away, Planted { faults: Fault::UnplacedDropped.into(), ..Planted::default() }).violations;
    assert!(violations.iter().any(|violation| violation.invariant == Invariant::AcknowledgedKept), "{violations:#?}");
}

#[test]
fn trimmed_documents_equal_their_full_history() {
    const REWRITTEN: &str = "
        quiet_at_ms = 5000
        bounds = { history_ms = 1000, versions = 1 }
        nodes = [{ name = 'a', zone = 'gb' }, { name = 'b', zone = 'us' }]
        clients = [{ every_ms = 50, from_ms = 1000, collection = 'jobs', keys = 1, actions = ['put', 'put', 'delete', 'read'] }]
    ";
    assert_text_holds_unless("rewritten", REWRITTEN, &[(Fault::DeletedStillShown, Invariant::ReplayEqual)]);
}

#[test]
fn messages_from_future_releases_are_ignored() {
    assert_holds_unless("half-upgraded", &[(Fault::UnknownRefused, Invariant::HonestAccepted)]);
}

#[test]
fn monitors_find_planted_bugs() {
    const PARTED: &str = "
        format = 1
        quiet_at_ms = 30000
        bounds = { orphans = 1, orphan_bytes = 1 }
        nodes = [
            { name = 'a', zone = 'gb' }, { name = 'b', zone = 'gb' },
            { name = 'c', zone = 'us' }, { name = 'd', zone = 'us' },
        ]
        clients = [{ every_ms = 200, keys = 3 }, { every_ms = 500, nodes = [0, 1], zone = 'gb' }]
        faults = [{ at_ms = 10000, for_ms = 4000, kind = 'partition', left = [0, 1], right = [2, 3] }]
    ";
    let planted = [
        (Fault::ScopeIgnored, Invariant::ScopeEntitlement),
        (Fault::OrphanBytesKept, Invariant::QueuesBounded),
        (Fault::WaitersLeak, Invariant::QueuesBounded),
        (Fault::SuspicionUnchecked, Invariant::MembershipAccurate),
    ];
    assert_text_holds_unless("parted", PARTED, &planted);
}

#[test]
fn bugs_in_accounts_are_found() {
    const PARTITIONED: &str = include_str!("../corpus-level-2/administrators-apart.toml");
    let with = |seed| Scenario { seed, ..scenario(PARTITIONED) };
    for seed in 0..10 {
        assert_passes(&format!("seed {seed}"), &run(with(seed), Planted::default()));
    }
    for defect in Defect::IN_ACCOUNTS {
        let finds = |seed| {
            let report = run(with(seed), Planted { defect: Some(defect), ..Planted::default() });
            report.violations.iter().any(|violation| violation.invariant == Invariant::Accounts)
        };
        assert!(sabotage::is_found(defect, 0..50, finds), "{defect:?} is not found by 50 seeds");
    }
}

#[test]
fn bugs_in_spaces_are_found() {
    const PARTITIONED: &str = include_str!("../corpus-level-2/tenants-apart.toml");
    let with = |seed| Scenario { seed, ..scenario(PARTITIONED) };
    for seed in 0..5 {
        assert_passes(&format!("seed {seed}"), &run(with(seed), Planted::default()));
    }
    for defect in Defect::IN_SPACES {
        let finds = |seed| {
            let report = run(with(seed), Planted { defect: Some(defect), ..Planted::default() });
            report.violations.iter().any(|violation| violation.invariant == Invariant::Spaces)
        };
        assert!(sabotage::is_found(defect, 0..50, finds), "{defect:?} is not found by 50 seeds");
    }
}

#[test]
fn a_panic_in_any_task_ends_the_run() {
    let report = run(scenario(CUT_OFF), Planted { defect: Some(Defect::CommitterPanics), ..Planted::default() });
    let [violation] = &report.violations[..] else { panic!("{:#?}", report.violations) };
    assert_eq!(violation.invariant, Invariant::NoPanic);
    assert!(violation.detail.starts_with("planted: ") && violation.detail.contains("committer.rs"), "{violation}");
}

#[test]
fn traces_are_equal_across_processes() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus-level-2/rotten-after-a-clean-stop.toml");
    let trace = |what: &str| {
        // `--length` applies only to seeds.
        let drawn: &[&str] = if what.parse::<u64>().is_ok() { &["--length", "tiny"] } else { &[] };
        let arguments = ["trace", what, "--level", "2"].into_iter().chain(drawn.iter().copied());
        let output = Command::new(env!("CARGO_BIN_EXE_knot-sim")).args(arguments).output().expect("knot-sim starts");
        assert!(output.status.success(), "{what}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    };
    let mut seen = Vec::new();
    for what in ["3", "4", file.to_str().expect("text")] {
        let one = trace(what);
        assert_eq!(one, trace(what), "{what}");
        seen.push(one);
    }
    seen.dedup();
    assert_eq!(seen.len(), 3, "a trace says what happened: {seen:?}");
}
