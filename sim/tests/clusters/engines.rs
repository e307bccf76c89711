//! Level 1: short campaigns of engines, and planted bugs.

use knot_engine::{Fault, Faults};
use knot_measure::sampled;
use knot_sim::campaign::{self, Campaign, Summary, replay_line, run_scenario, run_seed};
use knot_sim::checker::Invariant;
use knot_sim::level::Level;
use knot_sim::matrix::detect;
use knot_sim::scenario::{DocumentKind, Length, Profile, Scenario, Shape};

use crate::scenarios::built_in;

const FEW_SEEDS: u64 = 30;

fn assert_passed(summary: &Summary, shape: &Shape) {
    let failures: Vec<String> = summary
        .failures
        .iter()
        .map(|report| format!("{}\n{:#?}", replay_line(report.seed, shape, Faults::default()), report.violations))
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn promises_hold_under_faults() {
    let shape = Shape::default();
    // The first three seeds are slow.
    let summary = campaign::run(&Campaign::new(3..3 + sampled(40), shape), &()).expect("engines run anywhere");
    assert_passed(&summary, &shape);
    assert!(summary.counts.crashes > 0, "faults happen");
    assert!(summary.counts.acknowledged > 0, "edits are made");
}

#[test]
fn promises_hold_in_many_tiny_runs() {
    let shape = Shape { length: Some(Length::Tiny), ..Shape::default() };
    let summary = campaign::run(&Campaign::new(0..sampled(200), shape), &()).expect("engines run anywhere");
    assert_passed(&summary, &shape);
}

#[test]
fn promises_hold_under_faults_with_automerge() {
    let shape = Shape { document: DocumentKind::Automerge, ..Shape::default() };
    // Of the first six seeds, the last is fast.
    let summary = campaign::run(&Campaign::new(6 - sampled(6)..6, shape), &()).expect("engines run anywhere");
    assert_passed(&summary, &shape);
}

#[test]
fn fault_free_runs_pass() {
    let shape = Shape { profile: Profile::Calm, ..Shape::default() };
    let summary = campaign::run(&Campaign::new(0..sampled(10), shape), &()).expect("engines run anywhere");
    assert_passed(&summary, &shape);
    assert_eq!(summary.counts.unknown, 0, "every edit has its answer");
}

#[test]
fn runs_are_deterministic() {
    let shape = Shape { length: Some(Length::Tiny), ..Shape::default() };
    let run = |seed| run_seed(seed, &shape, Faults::default(), None).trace;
    let trace = run(3);
    assert_eq!(trace, run(3));
    assert_ne!(trace, run(5));
}

/// The target `replays` has a seed for each bug.
#[test]
fn the_matrix_finds_a_planted_bug() {
    let detection = detect(Fault::PushBeforePersist, Some(Length::Tiny), 0, FEW_SEEDS, 1);
    assert_eq!(detection.invariant, Some(Invariant::DurableBeforeSent));
}

#[test]
fn few_seeds_have_a_canary() {
    let shape = Shape { length: Some(Length::Tiny), canary: true, ..Shape::default() };
    let canaries = (0..500).filter(|seed| Scenario::generate(*seed, &shape).canary).count();
    assert!((1..=20).contains(&canaries), "{canaries}");
}

#[test]
fn a_scenario_is_plain_data() {
    let scenario = Scenario::generate(7, &Shape::default());
    let text = serde_json::to_string(&scenario).expect("it serialises");
    let again: Scenario = serde_json::from_str(&text).expect("it reads back");
    assert_eq!(scenario, again);
}

/// Few generated seeds find this bug.
#[test]
fn missing_orphan_acknowledgement_is_found() {
    let text = include_str!("../../corpus/held-after-what-it-depends-on.toml");
    let scenario = Scenario::from_toml(text).expect("it is a scenario");
    let violations = run_scenario(scenario, Fault::AdoptedUntold.into(), None).violations;
    assert_eq!(violations.first().map(|violation| violation.invariant), Some(Invariant::SpreadInTime));
}

/// A partitioned server takes writes and then loses its disk.
#[test]
fn writes_are_lost_with_the_only_disk_only_where_that_is_allowed() {
    const LOST: &str = r#"
        quiet_at_ms = 20000
        nodes = [{ name = "a", zone = "gb" }, { name = "b", zone = "gb" }]
        clients = [{ every_ms = 200, nodes = [0], from_ms = 6000, until_ms = 9000, collection = "notes", actions = ["merge"] }]
        faults = [
            { at_ms = 5000, for_ms = 10000, kind = "partition", left = [0], right = [1] },
            { at_ms = 9000, for_ms = 2000, kind = "disk_lost", node = 0 },
        ]
    "#;
    let run = |text: &str| run_scenario(Scenario::from_toml(text).expect("it is a scenario"), Faults::default(), None);
    let violations = run(LOST).violations;
    assert_eq!(violations.first().map(|violation| violation.invariant), Some(Invariant::AcknowledgedKept));
    assert!(violations[0].detail.contains("loss_allowed"), "{}", violations[0]);
    let report = run(&format!("loss_allowed = true\n{LOST}"));
    assert!(report.violations.is_empty() && report.account.excused > 0, "{:?}", report.violations);
}

#[test]
fn one_duplicate_process_is_fenced() {
    let scenario = || built_in("folder-copied");
    let report = run_scenario(scenario(), Faults::default(), None);
    assert!(report.violations.is_empty(), "{:#?}", report.violations);
    assert!(report.marks.contains(&"fenced"), "{:?}", report.marks);
    for level in [Level::Servers, Level::Processes] {
        assert!(level.cannot_play(&scenario()).is_empty(), "{level:?}");
    }
    for (fault, broken) in [
        (Fault::DoubleIgnored, Invariant::OneStepsBack),
        (Fault::FencedTakesEdits, Invariant::FencedTakesNone),
        (Fault::ActorReused, Invariant::ActorSeqUnique),
    ] {
        let violations = run_scenario(scenario(), fault.into(), None).violations;
        assert_eq!(violations.first().map(|violation| violation.invariant), Some(broken), "{fault}: {violations:#?}");
    }
}

#[test]
fn faults_that_level_3_cannot_play_are_listed() {
    let of = |name: &str| Level::Processes.cannot_play(&built_in(name));
    assert_eq!(of("slow-disk"), ["slow_disk"]);
    assert_eq!(of("half-upgraded"), ["later_version"]);
    for played in ["zone-split", "folder-copied", "set-up-alone", "evicted-server", "lists-edited-everywhere"] {
        assert_eq!(of(played), Vec::<&str>::new(), "{played}");
    }
}
