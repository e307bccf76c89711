//! The swarm: its corpus, with and without planted bugs.

use std::path::Path;

use crate::binary::{folder, json, path, printed};
use crate::{corpus, sample_bugs};

const CORPUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus-swarm");

/// Replays every second file, so that two tests can share the corpus.
fn assert_half_passes(first: usize) {
    let files = corpus("corpus-swarm");
    assert!(files.len() >= 30);
    for file in files.iter().skip(first).step_by(2) {
        let report = json(&["replay", path(file), "--json"], 0);
        assert!(report["counts"]["acknowledged"].as_u64() > Some(0) && report["settled_us"].is_u64(), "{report}");
    }
}

#[test]
fn the_even_files_of_the_corpus_pass() {
    assert_half_passes(0);
}

#[test]
fn the_odd_files_of_the_corpus_pass() {
    assert_half_passes(1);
}

/// The checkers cannot judge these logins, because the leaf shows neither a sign-out nor a sync.
#[test]
fn a_leaf_that_can_store_nothing_ends_its_logins() {
    for name in ["sign-out-unstored.toml", "password-unstored.toml"] {
        let log = printed(&["replay", path(&Path::new(CORPUS).join(name)), "--log"], 0);
        assert!(log.contains("10.535000s n2 a login gets 503, and an earlier session 401"), "{name}: {log}");
        assert!(!log.contains("an earlier session 200"), "{name}: {log}");
    }
}

/// The manual's table names each promise with its bugs. The corpus has a file for each bug.
#[test]
fn the_checkers_find_planted_bugs() {
    let page = include_str!("../../../docs/reference/simulator-checks.md");
    let (_, manual) = page.split_once("| Planted bugs |\n").expect("it has the table");
    let rows = manual.lines().skip(1).take_while(|line| line.starts_with('|'));
    let rows: Vec<Vec<&str>> = rows.map(|row| row.split('|').map(str::trim).collect()).collect();
    assert!(rows.len() >= 24);
    let mistaken = folder("swarm-mistakes").join("mistaken.toml");
    let bugs = rows.iter().flat_map(|row| row[4].split(", ").map(|bug| (row[1], bug)));
    for (promise, bug) in sample_bugs(bugs) {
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
