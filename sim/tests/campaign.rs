//! Short campaigns, the corpus and planted bugs.

use std::process::{Command, Output};

use knot_engine::{Fault, Faults};
use knot_sim::campaign::{self, Campaign, Summary, replay_line, run_scenario, run_seed};
use knot_sim::checker::Invariant;
use knot_sim::level::Level;
use knot_sim::library::named;
use knot_sim::matrix::detect;
use knot_sim::scenario::{DocumentKind, Length, Profile, Scenario, Shape};
use knot_sim::shrink::shrink;

const FEW_SEEDS: u64 = 30;

fn knot_sim(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_knot-sim")).args(arguments).output().expect("knot-sim starts")
}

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
    let summary = campaign::run(&Campaign::new(0..40, shape), &()).expect("engines run anywhere");
    assert_passed(&summary, &shape);
    assert!(summary.counts.crashes > 0, "faults happen");
    assert!(summary.counts.acknowledged > 0, "edits are made");
}

#[test]
fn promises_hold_under_faults_with_automerge() {
    let shape = Shape { document: DocumentKind::Automerge, ..Shape::default() };
    let summary = campaign::run(&Campaign::new(0..6, shape), &()).expect("engines run anywhere");
    assert_passed(&summary, &shape);
}

#[test]
fn fault_free_runs_pass() {
    let shape = Shape { profile: Profile::Calm, ..Shape::default() };
    let summary = campaign::run(&Campaign::new(0..10, shape), &()).expect("engines run anywhere");
    assert_passed(&summary, &shape);
    assert_eq!(summary.counts.unknown, 0, "every edit has its answer");
}

#[test]
fn runs_are_deterministic() {
    let shape = Shape::default();
    let run = |seed| run_seed(seed, &shape, Faults::default(), None).trace;
    assert_eq!(run(3), run(3));
    assert_ne!(run(3), run(4));
}

#[test]
fn runs_are_deterministic_across_processes() {
    for document in ["model", "automerge"] {
        let trace = || knot_sim(&["trace", "--seed", "5", "--nodes", "5", "--document", document]);
        let (one, other) = (trace(), trace());
        assert!(one.status.success(), "{one:?}");
        assert_eq!(one.stdout, other.stdout);
    }
}

/// `planted.rs` replays a seed for each bug.
#[test]
fn the_matrix_finds_a_planted_bug() {
    let detection = detect(Fault::PushBeforePersist, Some(Length::Tiny), 0, FEW_SEEDS, 1);
    assert_eq!(detection.invariant, Some(Invariant::DurableBeforeSent));
}

#[test]
fn a_late_edit_that_the_cluster_also_made_is_not_called_lost() {
    let replay = knot_sim(&["replay", "61", "--profile", "trimming", "--document", "automerge"]);
    assert!(replay.status.success(), "{}", String::from_utf8_lossy(&replay.stdout));
}

#[test]
fn a_failing_seed_prints_the_line_that_replays_it() {
    let planted = ["--plant", "ack_before_persist"];
    let campaign = knot_sim(&[&["run", "--seeds", "0..5", "--jobs", "1"][..], &planted].concat());
    assert_eq!(campaign.status.code(), Some(1));
    let printed = String::from_utf8(campaign.stdout).expect("text");
    let line = printed.lines().find_map(|line| line.trim().strip_prefix("replay: knot-sim ")).expect("a replay line");
    let arguments: Vec<&str> = line.split_whitespace().collect();
    let replay = knot_sim(&arguments);
    assert_eq!(replay.status.code(), Some(1), "{line}");
}

#[test]
fn canary_is_reported_replayed_and_shrunk() {
    let campaign = knot_sim(&["run", "--seeds", "0..500", "--length", "tiny", "--canary", "--jobs", "2"]);
    assert_eq!(campaign.status.code(), Some(1));
    let printed = String::from_utf8(campaign.stdout).expect("text");
    let failed = printed.lines().filter(|line| line.trim().starts_with("canary at")).count();
    assert!((1..=20).contains(&failed), "{printed}");
    for (command, exit_code) in [("replay", 1), ("shrink", 0)] {
        let prefix = format!("{command}: knot-sim ");
        let line = printed.lines().find_map(|line| line.trim().strip_prefix(&prefix)).expect("such a line");
        let again = knot_sim(&line.split_whitespace().collect::<Vec<_>>());
        assert_eq!(again.status.code(), Some(exit_code), "{line}");
        let printed = String::from_utf8(again.stdout).expect("text");
        assert!(printed.contains("canary at"), "{line}");
    }
}

#[test]
fn usage_errors_exit_with_2() {
    assert_eq!(knot_sim(&["run", "--seeds", "5..5"]).status.code(), Some(2));
    assert_eq!(knot_sim(&["run", "--seeds", "0..1"]).status.code(), Some(0));
}

#[test]
fn a_scenario_is_plain_data() {
    let scenario = Scenario::generate(7, &Shape::default());
    let text = serde_json::to_string(&scenario).expect("it serialises");
    let again: Scenario = serde_json::from_str(&text).expect("it reads back");
    assert_eq!(scenario, again);
}

/// Runs every scenario in a folder and returns the count.
fn all_hold(folder: &str) -> usize {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    let mut files = 0;
    for entry in std::fs::read_dir(folder).expect("the folder is there") {
        let path = entry.expect("readable").path();
        let text = std::fs::read_to_string(&path).expect("readable");
        let scenario = Scenario::from_toml(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let report = run_scenario(scenario, Faults::default(), None);
        assert!(report.violations.is_empty(), "{}: {:#?}", path.display(), report.violations);
        files += 1;
    }
    files
}

#[test]
fn corpus_passes() {
    assert!(all_hold("corpus") > 0);
}

/// Few generated seeds find this bug.
#[test]
fn missing_orphan_acknowledgement_is_found() {
    let text = include_str!("../corpus/held-after-what-it-depends-on.toml");
    let scenario = Scenario::from_toml(text).expect("it is a scenario");
    let violations = run_scenario(scenario, Fault::AdoptedUntold.into(), None).violations;
    assert_eq!(violations.first().map(|violation| violation.invariant), Some(Invariant::SpreadInTime));
}

#[test]
fn built_in_scenarios_pass() {
    assert!(all_hold("scenarios") >= 11);
}

/// A crash, then a partition that heals over a slow link.
#[test]
fn scenario_time_limits_are_enforced() {
    const NARROW: &str = r#"
        quiet_at_ms = 40000
        nodes = [{ name = "a", zone = "gb" }, { name = "b", zone = "us" }, { name = "c", zone = "gb" }]
        network = { links = [{ between = ["gb", "us"], one_way_us = 40000, bytes_per_s = 5000 }] }
        clients = [{ every_ms = 50, nodes = [0], from_ms = 3000, keys = 100 }]
        faults = [
            { at_ms = 10000, for_ms = 12000, kind = "crash", node = 2, power = true },
            { at_ms = 25000, for_ms = 15000, kind = "partition", left = [0, 2], right = [1] },
        ]
    "#;
    let bounds = [
        ("settled_within_ms", 60_000, 3_000),
        ("everywhere_within_ms", 90_000, 30),
        ("noticed_within_ms", 11_000, 500),
    ];
    for (promise, enough, too_little) in bounds {
        let broken = |ms: u64| {
            let scenario = Scenario::from_toml(&format!("promises = {{ {promise} = {ms} }}\n{NARROW}"));
            let report = run_scenario(scenario.expect("it is a scenario"), Faults::default(), None);
            report.violations.first().map(|violation| violation.invariant)
        };
        assert_eq!([broken(enough), broken(too_little)], [None, Some(Invariant::Promised)], "{promise}");
    }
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
    let scenario = || named("folder-copied").expect("it is in the library").scenario().expect("it is a scenario");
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
fn failures_shrink_to_few_events() {
    let shape = Shape { nodes: Some(4), ..Shape::default() };
    for fault in [Fault::TombstoneDropped, Fault::PushBeforePersist] {
        let faults = Faults::from(fault);
        let broken = |seed: &u64| !run_seed(*seed, &shape, faults, None).violations.is_empty();
        let seed = (0..FEW_SEEDS).find(broken).expect("it is found");
        let shrunk = shrink(Scenario::generate(seed, &shape), faults, 200, &|_, _| {}).expect("it fails");
        assert!(shrunk.events() <= 10, "{fault}: {} events after {} runs", shrunk.events(), shrunk.replays);
        for (index, node) in shrunk.scenario.nodes.iter().enumerate() {
            assert_eq!(node.name, format!("n{index}"), "{fault}: names agree with the log");
        }
        let again = run_scenario(shrunk.scenario.clone(), faults, None).violations;
        assert_eq!(again.first().map(|violation| violation.invariant), Some(shrunk.violation.invariant));
        assert!(run_scenario(shrunk.scenario, Faults::default(), None).violations.is_empty());
    }
}

#[test]
fn a_scenario_goes_to_a_file_and_back() {
    let dir = std::env::temp_dir().join(format!("knot-sim-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("a folder");
    let file = dir.join("scenario.toml");
    let written = knot_sim(&["scenario", "--seed", "5", "--nodes", "3"]);
    std::fs::write(&file, &written.stdout).expect("written");
    let path = file.to_str().expect("UTF-8");
    let (from_file, from_seed) = (knot_sim(&["trace", path]), knot_sim(&["trace", "5", "--nodes", "3"]));
    assert!(from_file.status.success(), "{from_file:?}");
    assert_eq!(from_file.stdout, from_seed.stdout);
    std::fs::write(&file, "quiet_at_ms = 1\nnodes = []\n").expect("written");
    let refused = knot_sim(&["run", "--scenario", path]);
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("2 to 1000"), "{refused:?}");
    std::fs::remove_dir_all(dir).expect("removed");
}
