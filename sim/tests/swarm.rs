//! The swarm, through the command line.

use std::path::Path;

use crate::cli::{folder, json, path, printed, usage_error};

const CORPUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus-swarm");

#[test]
fn the_corpus_passes() {
    let files = std::fs::read_dir(CORPUS).expect("the folder is there").map(|entry| entry.expect("readable").path());
    let ran = files.map(|file| {
        let report = json(&["replay", path(&file), "--json"], 0);
        assert!(report["counts"]["acknowledged"].as_u64() > Some(0) && report["settled_us"].is_u64(), "{report}");
    });
    assert!(ran.count() >= 30);
}

#[test]
fn the_preset_retries_finds_repeated_elements() {
    let out = folder("swarm-retries");
    let planted = printed(&["retries", "--seeds", "0..1", "--plant", "repeats_kept", "--out", path(&out)], 1);
    assert!(planted.contains("[at most once]") || planted.contains("[stays removed]"), "{planted}");
    assert!(printed(&["retries", "--seeds", "0..2"], 0).contains("2 runs, 0 failed"));
}

#[test]
fn a_seed_and_its_file_give_one_trace() {
    let file = folder("swarm-file").join("0.toml");
    std::fs::write(&file, printed(&["scenario", "0", "--swarm"], 0)).expect("it is writable");
    assert_eq!(printed(&["trace", "0", "--swarm"], 0), printed(&["trace", path(&file)], 0));
    assert!(usage_error(&["replay", "region-lost", "--swarm"]).contains("has no table [swarm]"));
}

/// The manual's table names each promise with its bugs. The corpus has a file for each bug.
#[test]
fn the_checkers_find_planted_bugs() {
    let (_, manual) = include_str!("../../docs/swarm.md").split_once("| Planted bugs |\n").expect("it has the table");
    let rows = manual.lines().skip(1).take_while(|line| line.starts_with('|'));
    let rows: Vec<Vec<&str>> = rows.map(|row| row.split('|').map(str::trim).collect()).collect();
    assert!(rows.len() >= 24);
    let mistaken = folder("swarm-mistakes").join("mistaken.toml");
    for (promise, bug) in rows.iter().flat_map(|row| row[4].split(", ").map(|bug| (row[1], bug))) {
        let name = bug.trim_matches(['`', '*']);
        let file = Path::new(CORPUS).join(name.replace('_', "-")).with_extension("toml");
        let output = if bug.ends_with('*') {
            let text = std::fs::read_to_string(&file).expect("the corpus has the file");
            let text = text.replace("[swarm]\n", &format!("[swarm]\nmistake = '{name}'\n"));
            std::fs::write(&mistaken, text).expect("it is writable");
            printed(&["replay", path(&mistaken)], 1)
        } else {
            printed(&["replay", path(&file), "--plant", name], 1)
        };
        assert!(output.contains(&format!("[{promise}]")), "{name} does not break \"{promise}\": {output}");
    }
}

#[test]
fn a_failure_has_a_page_a_log_and_a_smaller_scenario() {
    let (out, late) = (folder("swarm-failure"), Path::new(CORPUS).join("unplaced-dropped.toml"));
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
