//! A seed gives the same run in every process, so the command line can replay a failure.

use crate::binary::knot_sim;

#[test]
fn runs_are_deterministic_across_processes() {
    for document in ["model", "automerge"] {
        let trace = || knot_sim(&["trace", "--seed", "5", "--nodes", "5", "--length", "tiny", "--document", document]);
        let (one, other) = (trace(), trace());
        assert!(one.status.success(), "{one:?}");
        assert_eq!(one.stdout, other.stdout);
    }
}

#[test]
fn a_failing_seed_prints_the_line_that_replays_it() {
    let planted = ["--plant", "ack_before_persist"];
    let campaign = knot_sim(&[&["run", "--seeds", "0..2", "--length", "tiny", "--jobs", "1"][..], &planted].concat());
    assert_eq!(campaign.status.code(), Some(1));
    let printed = String::from_utf8(campaign.stdout).expect("text");
    let line = printed.lines().find_map(|line| line.trim().strip_prefix("replay: knot-sim ")).expect("a replay line");
    let arguments: Vec<&str> = line.split_whitespace().collect();
    let replay = knot_sim(&arguments);
    assert_eq!(replay.status.code(), Some(1), "{line}");
}

#[test]
fn canary_is_reported_replayed_and_shrunk() {
    // Of these seeds, only 22 has a canary.
    let campaign = knot_sim(&["run", "--seeds", "20..24", "--length", "tiny", "--canary", "--jobs", "2"]);
    assert_eq!(campaign.status.code(), Some(1));
    let printed = String::from_utf8(campaign.stdout).expect("text");
    let failed = printed.lines().filter(|line| line.trim().starts_with("canary at")).count();
    assert_eq!(failed, 1, "{printed}");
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
    assert_eq!(knot_sim(&["run", "--seeds", "0..1", "--length", "blink"]).status.code(), Some(0));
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
