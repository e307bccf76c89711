//! The swarm, through the command line.

use std::path::Path;

use crate::cli::{folder, json, knot_sim, path, printed, usage_error};

const CORPUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus-swarm");

/// A promise, a bug that breaks it, and a seed that has found the bug. docs/swarm.md lists them too.
const PLANTED: &[(&str, &str, u64)] = &[
    ("in sync", "deleted_by_arrival", 8),
    ("kept or listed", "unplaced_dropped", 4),
    ("stays deleted", "purge_forgotten", 5),
    ("held by", "held_on_send", 5),
    ("own writes", "unplaced_dropped", 4),
    ("token shows", "ack_before_persist", 2),
    ("token arrives", "replay_unrecorded", 5),
    ("queries", "stale_value", 1),
];

#[test]
fn the_corpus_passes() {
    let files = std::fs::read_dir(CORPUS).expect("the folder is there").map(|entry| entry.expect("readable").path());
    let ran = files.map(|file| {
        let report = json(&["replay", path(&file), "--json"], 0);
        assert!(report["counts"]["acknowledged"].as_u64() > Some(0) && report["settled_us"].is_u64(), "{report}");
    });
    assert!(ran.count() >= 4);
}

#[test]
fn a_seed_and_its_file_give_one_trace() {
    let file = folder("swarm-file").join("0.toml");
    std::fs::write(&file, printed(&["scenario", "0", "--swarm"], 0)).expect("it is writable");
    assert_eq!(printed(&["trace", "0", "--swarm"], 0), printed(&["trace", path(&file)], 0));
    assert!(usage_error(&["replay", "region-lost", "--swarm"]).contains("has no table [swarm]"));
}

/// A change to the server alters what a seed does, so the seeds after the recorded one may find the bug too.
#[test]
fn the_checkers_find_planted_bugs() {
    for (promise, bug, recorded) in PLANTED {
        let breaks = |seed: u64, plant: &[&str]| {
            let seed = seed.to_string();
            let output = knot_sim(&[&["replay", &seed, "--swarm"], plant].concat());
            String::from_utf8_lossy(&output.stdout).contains(&format!("[{promise}]"))
        };
        let found = (*recorded..recorded + 60).any(|seed| breaks(seed, &["--plant", bug]) && !breaks(seed, &[]));
        assert!(found, "{bug} does not break \"{promise}\"");
    }
}

#[test]
fn an_early_expiry_is_found() {
    let file = Path::new(CORPUS).join("renewed-beside-a-partition.toml");
    assert!(printed(&["replay", path(&file), "--plant", "minority_expires"], 1).contains("[never early]"));
}

#[test]
fn a_failure_has_a_page_a_log_and_a_smaller_scenario() {
    let (out, late) = (folder("swarm-failure"), Path::new(CORPUS).join("w-of-a-listed-edit.toml"));
    let plant = ["--plant", "unplaced_dropped"];
    let shrunk = printed(&[&["shrink", path(&late), "--replays", "12"], &plant[..]].concat(), 0);
    let (file, page) = (out.join("small.toml"), out.join("small.html"));
    std::fs::write(&file, shrunk).expect("it is writable");
    let log = printed(&[&["replay", path(&file), "--log", "--page", path(&page)], &plant[..]].concat(), 1);
    for words in ["n1 append 24 global/ledgers/k2", "fault begins", "n0 logs: member", "neither visible nor listed"] {
        assert!(log.contains(words), "{words:?} is not in {log}");
    }
    assert!(std::fs::read_to_string(page).expect("it was written").contains("neither visible nor listed"));
}

#[test]
fn a_campaign_counts_its_cases_and_pairs() {
    let summary = json(&["swarm", "--seeds", "0..2", "--json"], 0);
    assert!(summary["runs"] == 2 && summary["promises"]["kept or listed"]["held"].as_u64() > Some(20), "{summary}");
    assert!(summary["pairs"].as_array().is_some_and(|pairs| pairs.len() > 20), "{summary}");
}
