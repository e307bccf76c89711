//! Level 1: the corpus, the rows of `planted.toml`, and scenarios that must fail.

use std::collections::BTreeSet;

use knot_engine::{Fault, Faults, PromiseFault};
use knot_sim::campaign::{run_scenario, run_seed};
use knot_sim::checker::Invariant;
use knot_sim::scenario::{Scenario, Shape};
use knot_sim::shrink::shrink;

use crate::binary::{path, printed};
use crate::seeds::{Row, assert_none_stale, rows};
use crate::{corpus, sample_bugs};

#[test]
fn the_corpus_passes() {
    let files = corpus("corpus");
    assert!(!files.is_empty());
    for file in files {
        printed(&["replay", path(&file)], 0);
    }
}

#[test]
fn each_recorded_seed_fails_with_its_bug() {
    assert_none_stale(sample_bugs(rows().iter()).map(|(bug, row)| row.check_fails_with(bug)));
}

/// The target `full` checks the longer rows too.
#[test]
fn each_tiny_seed_passes_without_its_bug() {
    let tiny: BTreeSet<Row> = rows().into_values().filter(|row| row.options.contains("--length tiny")).collect();
    assert_none_stale(sample_bugs(tiny.iter()).map(Row::check_passes));
}

#[test]
fn a_late_edit_that_the_cluster_also_made_is_not_called_lost() {
    printed(&["replay", "61", "--profile", "trimming", "--document", "automerge"], 0);
}

#[test]
fn failures_shrink_to_few_events() {
    let shape = Shape { nodes: Some(4), ..Shape::default() };
    for fault in [Fault::TombstoneDropped, Fault::PushBeforePersist] {
        let faults = Faults::from(fault);
        let broken = |seed: &u64| !run_seed(*seed, &shape, faults, None).violations.is_empty();
        let seed = (0..30).find(broken).expect("it is found");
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

/// Each bug is reported at the decision that breaks the promise, although no write is lost in the end.
#[test]
fn trims_repairs_and_all_clears_are_judged_when_they_happen() {
    const CLUSTER: &str = r#"
        quiet_at_ms = 16000
        hasty = true
        nodes = [{ name = "a", zone = "gb" }, { name = "b", zone = "gb" }, { name = "c", zone = "us" }]
    "#;
    const TRIM: &str = r#"
        document = "automerge"
        bounds = { history_ms = 1000, versions = 1 }
        clients = [{ every_ms = 300, nodes = [0], keys = 1, actions = ["merge"] }]
        faults = [{ at_ms = 4000, for_ms = 8000, kind = "stop", node = 2 }]
    "#;
    const REPAIR: &str = r#"
        bounds = { window_bytes = 1500 }
        clients = [{ every_ms = 5, nodes = [0], from_ms = 4100, until_ms = 6000, keys = 1000, actions = ["put"] }]
        faults = [
            { at_ms = 4000, for_ms = 6000, kind = "stop", node = 2 },
            { at_ms = 7000, for_ms = 300, kind = "stop", node = 0 },
            { at_ms = 8000, for_ms = 300, kind = "stop", node = 1 },
        ]
    "#;
    const ALL_CLEAR: &str = r#"
        bounds = { history_ms = 1000 }
        clients = [{ every_ms = 300, nodes = [1], zone = "gb", keys = 1, actions = ["merge"] }]
        faults = [
            { at_ms = 4000, for_ms = 3000, kind = "stop", node = 0 },
            { at_ms = 6000, for_ms = 10000, kind = "stop", node = 1 },
        ]
    "#;

    for (rest, bug, expected) in [
        (TRIM, Faults::from(Fault::TrimmedEarly), "which the member n2 lacks"),
        (REPAIR, Fault::WindowTruncated.into(), "has ended without"),
        (ALL_CLEAR, PromiseFault::AbsentServerVouches.into(), "complete, but lacks"),
    ] {
        let scenario = Scenario::from_toml(&format!("{CLUSTER}{rest}")).expect("it is a scenario");
        assert!(run_scenario(scenario.clone(), Faults::default(), None).violations.is_empty(), "{expected}");

        let violations = run_scenario(scenario, bug, None).violations;
        assert!(violations.iter().any(|violation| violation.detail.contains(expected)), "{expected}: {violations:?}");
    }
}
