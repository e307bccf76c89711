//! The command `knot-sim chaos`, faults that strike at a coverage mark, and knobs that override the product's limits.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::binary::{folder, json, knot_sim, path, printed};
use crate::cli::usage_error;

/// So short that each source runs only once.
const AN_INSTANT: &str = "0.000001";

const TWO_SERVERS: &str = "
    quiet_at_ms = 3000
    hasty = true
    nodes = [{ name = 'n0', zone = 'gb' }, { name = 'n1', zone = 'gb' }]
    clients = [{ every_ms = 100, nodes = [0], from_ms = 1500, actions = ['put'] }]
";

fn read(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// The report of [`TWO_SERVERS`] with more lines.
fn replay(name: &str, level: &str, more: &str) -> Value {
    let folder = folder(name);
    let file = folder.join("scenario.toml");
    std::fs::write(&file, format!("{TWO_SERVERS}{more}")).expect("written");
    let report = json(&["replay", path(&file), "--level", level, "--json"], 0);
    std::fs::remove_dir_all(folder).expect("removed");
    report
}

#[test]
fn a_failure_leaves_a_small_scenario_a_page_and_a_test_case() {
    let out = folder("chaos-failure");
    let plant = ["--plant", "push_before_persist"];
    let search = ["chaos", "--seed", "2", "--only", "tiny", "--jobs", "1", "--failures", "1", "--out", path(&out)];
    let text = printed(&[&search[..], &plant].concat(), 1);
    assert!(text.lines().last().is_some_and(|verdict| verdict.starts_with("FAILED")), "{text}");

    let [whole, small] = ["", "-small"].map(|suffix| out.join(format!("tiny-sent-before-durable{suffix}.toml")));
    assert_eq!(read(&small).matches("action = ").count(), 1, "{}", read(&small));
    for file in [&whole, &small] {
        printed(&[&["replay", path(file)], &plant[..]].concat(), 1);
        printed(&["replay", path(file)], 0);
    }

    let page = text.lines().find_map(|line| line.strip_prefix("  page:   ")).expect("a page");
    assert!(read(Path::new(page)).starts_with("<!doctype html>"));
    assert!(read(&out.join("junit.xml")).contains(r#"<failure message="sent before durable">"#));
    std::fs::remove_dir_all(out).expect("removed");
}

#[test]
fn a_campaign_continues_from_the_kept_runs_and_leaves_other_files_alone() {
    let out = folder("chaos-kept");
    let kept = out.join("kept");
    let search = |seed| {
        let places = ["--keep", path(&kept), "--out", path(&out)];
        let options = ["chaos", "--minutes", AN_INSTANT, "--only", "tiny", "--jobs", "1", "--json", "--seed", seed];
        let output = knot_sim(&[&options[..], &places].concat());
        assert!(output.status.success(), "{output:?}");
        let result: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        (result["sources"]["tiny"]["resumed"].clone(), String::from_utf8(output.stderr).expect("text"))
    };
    assert_eq!(search("1").0, 0);

    let own = kept.join("tiny/own.toml");
    std::fs::write(&own, "not a scenario").expect("written");
    let (resumed, warnings) = search("2");
    assert_eq!(resumed, 1);
    assert!(warnings.contains("skipped") && warnings.contains("own.toml"), "{warnings}");
    assert_eq!(read(&own), "not a scenario");
    assert_eq!(std::fs::read_dir(kept.join("tiny")).expect("a folder").count(), 2);
    std::fs::remove_dir_all(out).expect("removed");
}

#[test]
fn the_file_of_a_reference_model_replays_but_does_not_shrink() {
    let folder = folder("reference");
    let file = folder.join("reference.toml");
    for model in ["components", "laws", "returns", "bases", "partitions", "branches"] {
        std::fs::write(&file, format!("reference = {{ model = '{model}', seed = 7 }}")).expect("written");
        assert_eq!(printed(&["replay", path(&file)], 0).trim_end(), "PASSED     seed 7");
    }
    assert!(usage_error(&["shrink", path(&file)]).contains("cannot be shrunk"));
    std::fs::remove_dir_all(folder).expect("removed");
}

#[test]
fn invalid_options_are_explained() {
    assert!(usage_error(&["chaos", "--only", "tiny", "--require-cases"]).contains("needs the swarm"));
    assert!(usage_error(&["chaos", "--only", "level3"]).contains("possible values"));
    assert!(usage_error(&["chaos", "--keep", "/dev/null/kept"]).contains("--keep"));
}

#[test]
fn a_fault_waits_for_its_mark() {
    for (level, reached) in [("1", "pushed to nobody"), ("2", "commit written")] {
        let crashes = |mark: &str| {
            let fault = format!(
                "{{ at_ms = 1400, for_ms = 1000, kind = 'crash', node = 0, power = true, at_mark = '{mark}' }}"
            );
            let partition = "{ at_ms = 0, for_ms = 2500, kind = 'partition', left = [0], right = [1] }";
            replay("at-mark", level, &format!("faults = [{fault}, {partition}]"))["counts"]["crashes"].clone()
        };
        assert_eq!(crashes(reached), 1, "level {level}");
        assert_eq!(crashes("fenced"), 0, "level {level}");
    }
}

#[test]
fn a_knob_changes_what_the_product_does() {
    let frames = |knobs: &str| {
        let slow_disk = "disk = { commit_min_us = 400000, commit_max_us = 400000 }\n";
        replay("knob", "1", &format!("{slow_disk}{knobs}"))["counts"]["frames"].as_u64().expect("a count")
    };
    // Writes that wait for the disk share a batch, and so a push.
    assert!(frames("knobs = { batches_in_flight = 1 }") < frames(""));
}

#[test]
fn the_listed_knobs_are_those_of_the_product() {
    let listed = json(&["list", "--knobs", "--json"], 0);
    let listed: BTreeSet<String> = listed
        .as_array()
        .expect("a list")
        .iter()
        .map(|knob| knob["name"].as_str().expect("a name").to_owned())
        .collect();

    let mut used = BTreeSet::new();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut paths = vec![root.join("engine/src"), root.join("server")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(std::fs::read_dir(path).expect("readable").map(|entry| entry.expect("an entry").path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = read(&path);
            used.extend(source.split("knob!(").skip(1).filter_map(|rest| rest.split('"').nth(1)).map(str::to_owned));
        }
    }
    assert_eq!(listed, used);
}
