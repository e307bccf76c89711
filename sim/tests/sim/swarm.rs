//! The swarm, through the command line.

use std::path::Path;

use crate::binary::{folder, path, printed};
use crate::cli::usage_error;

const CORPUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus-swarm");

#[test]
fn a_seed_and_its_file_give_one_trace() {
    let file = folder("swarm-file").join("6.toml");
    std::fs::write(&file, printed(&["scenario", "6", "--swarm"], 0)).expect("it is writable");
    assert_eq!(printed(&["trace", "6", "--swarm"], 0), printed(&["trace", path(&file)], 0));
    assert!(usage_error(&["replay", "region-lost", "--swarm"]).contains("has no table [swarm]"));
}

#[test]
fn a_failure_has_a_page_a_log_and_a_smaller_scenario() {
    let (out, late) = (folder("swarm-failure"), Path::new(CORPUS).join("unplaced-dropped.toml"));
    let plant = ["--plant", "unplaced_dropped"];
    let replays = knot_measure::sampled(12_u32).to_string();
    let shrunk = printed(&[&["shrink", path(&late), "--replays", &replays], &plant[..]].concat(), 0);
    let (file, page) = (out.join("small.toml"), out.join("small.html"));
    std::fs::write(&file, shrunk).expect("it is writable");
    let log = printed(&[&["replay", path(&file), "--log", "--page", path(&page)], &plant[..]].concat(), 1);
    for words in ["n1 append 24 global/ledgers/k2", "fault begins", "n0 logs: member", "neither visible nor listed"] {
        assert!(log.contains(words), "{words:?} is not in {log}");
    }

    let page = std::fs::read_to_string(page).expect("it was written");
    assert!(page.contains("neither visible nor listed") && page.contains("[swarm]"));
    assert!(page.contains(r#""suspect":"#) && !page.contains(r#""suspect":null"#), "the page opens at the write");
}

#[test]
fn plant_takes_a_bug_outside_the_engine_only_for_a_swarm() {
    let file = Path::new(CORPUS).join("last-administrator-goes.toml");
    let output = printed(&["replay", path(&file), "--plant", "last_administrator_goes"], 1);
    assert!(output.contains("[accounts]") && output.contains("leaves no administrator"), "{output}");
    assert!(usage_error(&["replay", "3", "--plant", "last_administrator_goes"]).contains("needs a swarm"));
}
