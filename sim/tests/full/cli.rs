//! Commands that simulate large clusters or whole campaigns.

use crate::binary::{folder, json, path, printed};

#[test]
fn a_round_and_a_write_cost_a_server_no_more_in_a_larger_cluster() {
    let _processors = crate::share_processors();
    let rows = json(&["scale", "--nodes", "40,120,10", "--zones", "2", "--history", "32s", "--json"], 0);
    let of = |row: usize, field: &str| rows[row][field].as_u64().unwrap_or_else(|| panic!("{field}: {rows}"));
    let for_a_write = |row| (of(row, "write_bytes_within") + of(row, "write_bytes_between")) / of(row, "nodes");
    assert!(of(1, "round_bytes") < of(0, "round_bytes") * 2 && of(1, "round_frames") < 25, "{rows}");
    assert!(
        2 * for_a_write(1) < 3 * for_a_write(0) && for_a_write(2) < 500 && of(1, "loaded_round_ms") < 6_000,
        "{rows}"
    );
}

#[test]
fn the_preset_retries_finds_repeated_elements() {
    let _processors = crate::share_processors();
    let out = folder("swarm-retries");
    let planted = printed(&["retries", "--seeds", "0..1", "--plant", "repeats_kept", "--out", path(&out)], 1);
    assert!(planted.contains("[at most once]") || planted.contains("[stays removed]"), "{planted}");
    assert!(printed(&["retries", "--seeds", "0..2"], 0).contains("2 runs, 0 failed"));
}

#[test]
fn a_campaign_counts_its_cases_and_pairs() {
    let _processors = crate::share_processors();
    let summary = json(&["swarm", "--seeds", "0..2", "--json"], 0);
    assert!(summary["runs"] == 2 && summary["promises"]["kept or listed"]["held"].as_u64() > Some(20), "{summary}");
    assert!(summary["pairs"].as_array().is_some_and(|pairs| pairs.len() > 20), "{summary}");
}

#[test]
fn a_campaign_with_leaves_writes_junit_too() {
    let _processors = crate::share_processors();
    let folder = folder("junit-leaves");
    let report = folder.join("junit.xml");
    printed(
        &[
            "leaves",
            "--seeds",
            "0..1",
            "--plant",
            "collection_ignored",
            "--junit",
            path(&report),
            "--out",
            path(&folder),
        ],
        1,
    );
    let replay = format!("replay: knot-sim replay {}", path(&folder.join("leaves-seed-0.toml")));
    let xml = std::fs::read_to_string(&report).expect("readable");
    for part in [r#"name="leaves" tests="1" failures="1""#, &replay, "[in sync] global/jobs/"] {
        assert!(xml.contains(part), "{part} is not in {xml}");
    }
    std::fs::remove_dir_all(folder).expect("removed");
}
