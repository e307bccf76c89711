//! Black-box tests of each command.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::binary::{folder, json, knot_sim, path, printed};

/// Expects a usage error and returns stderr.
pub(crate) fn usage_error(arguments: &[&str]) -> String {
    let output = knot_sim(arguments);
    assert_eq!(output.status.code(), Some(2), "{arguments:?}: {output:?}");
    String::from_utf8(output.stderr).expect("text")
}

const COMMANDS: [&str; 11] =
    ["run", "replay", "diff", "shrink", "list", "explain", "plan", "scenario", "trace", "matrix", "completions"];

#[test]
fn a_scenario_can_come_from_a_pipe() {
    let command = || Command::new(env!("CARGO_BIN_EXE_knot-sim"));
    let mut writer = command().args(["scenario", "brief-outage"]).stdout(Stdio::piped()).spawn().expect("it starts");
    let read = command().args(["scenario", "/dev/stdin"]).stdin(writer.stdout.take().expect("a pipe")).output();
    assert!(writer.wait().expect("it was started here").success());
    assert_eq!(String::from_utf8_lossy(&read.expect("it starts").stdout), printed(&["scenario", "brief-outage"], 0));
}

#[test]
fn every_command_has_examples() {
    for command in COMMANDS {
        assert!(printed(&[command, "--help"], 0).contains("EXAMPLES:"), "{command}");
    }
}

#[test]
fn every_line_of_the_manual_is_understood() {
    let manual = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/simulate/simulator.md");
    let manual = std::fs::read_to_string(manual).expect("readable");
    let lines = manual.lines().filter_map(|line| line.strip_prefix("    knot-sim "));
    let mut shown = 0;
    for line in lines {
        let line = line.split('#').next().unwrap_or_default().split(['>', '|']).next().unwrap_or_default();
        let arguments: Vec<&str> = line.split_whitespace().chain(["--help"]).collect();
        printed(&arguments, 0);
        shown += 1;
    }
    assert!(shown >= COMMANDS.len(), "{shown} lines");
}

#[test]
fn a_script_completes_every_command() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = printed(&["completions", shell], 0);
        assert!(COMMANDS.iter().all(|command| script.contains(command)), "{shell}");
    }
}

#[test]
fn list_includes_descriptions() {
    let listed = printed(&["list"], 0);
    assert!(listed.lines().any(|line| line.starts_with("region-lost  ")), "{listed}");
    let all = json(&["list", "--json"], 0);
    let all = all.as_array().expect("a list");
    assert_eq!(all.len(), listed.lines().count());
    assert!(all.iter().all(|known| known["about"].as_str().is_some_and(|about| about.len() > 20)), "{all:?}");
}

#[test]
fn explain_describes_a_scenario() {
    let output = printed(&["explain", "region-lost"], 0);
    for expected in ["ZONE", "ONE WAY, MS", "135.0", "142.0", "CLIENTS", "FAULTS", "zone au", "INVARIANTS"] {
        assert!(output.contains(expected), "{expected} is not in {output}");
    }
    let output = json(&["explain", "17", "--json"], 0);
    assert!(output["explanation"]["events"].as_array().is_some_and(|events| !events.is_empty()), "{output}");
    assert_eq!(output["name"], "seed 17");
}

#[test]
fn a_replay_gives_the_hash_of_the_run() {
    let hash = printed(&["trace", "5"], 0);
    let replayed = printed(&["replay", "5"], 0);
    assert!(replayed.contains(hash.trim()), "{replayed}");
    let logged = printed(&["replay", "5", "--log"], 0);
    let traced = printed(&["replay", "5", "--trace"], 0);
    assert!(logged.contains("STARTS") && logged.contains(hash.trim()));
    assert!(traced.contains(" | ") && traced.contains(hash.trim()));
    assert!(traced.lines().count() > logged.lines().count());
}

#[test]
fn until_shows_server_state() {
    let shown = printed(&["replay", "17", "--until", "12.5s"], 0);
    for expected in ["at 12.500000s", "SERVER", "ROOT", "QUEUE", "n0"] {
        assert!(shown.contains(expected), "{expected} is not in {shown}");
    }
    let shown = json(&["replay", "17", "--until", "350ms", "--json"], 0);
    assert_eq!(shown["simulated_us"], 350_000);
    let nodes = shown["state"]["nodes"].as_array().expect("servers");
    assert_eq!(shown["nodes"], nodes.len());
    assert!(nodes.iter().all(|node| node["members"].is_array() && node["scopes"].is_array()), "{nodes:?}");
}

#[test]
fn until_stops_during_a_pending_edit() {
    // A no-op edit is pending at this time.
    let shown = printed(&["replay", "21", "--length", "short", "--until", "55.405050s"], 0);
    assert!(shown.contains("at 55.405050s"), "{shown}");
}

#[test]
fn closed_pipe_keeps_the_exit_code() {
    let mut child = Command::new(env!("CARGO_BIN_EXE_knot-sim"))
        .args(["replay", "5", "--trace"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("knot-sim starts");
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("it ends");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(output.stderr.is_empty(), "{output:?}");
    // The exit code still reports the failure.
    let mut child = Command::new(env!("CARGO_BIN_EXE_knot-sim"))
        .args(["replay", "3", "--plant", "scope_ignored"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("knot-sim starts");
    drop(child.stdout.take());
    assert_eq!(child.wait().expect("it ends").code(), Some(1));
}

#[test]
fn conflicting_options_are_rejected() {
    for command in [["run", "--scenario", "brief-outage"], ["plan", "--scenario", "brief-outage"]] {
        let stderr = usage_error(&[&command[..], &["--document", "automerge"]].concat());
        assert!(stderr.contains("only to generated scenarios: --document automerge"), "{stderr}");
    }
    assert!(usage_error(&["replay", "brief-outage", "--nodes", "3"]).contains("--nodes 3"));
    assert!(usage_error(&["run", "--scenario", "17"]).contains("--seed 17"));
    assert!(usage_error(&["run", "--minutes", "0"]).contains("greater than zero"));
    assert!(usage_error(&["matrix", "--only", "scope_ignored", "--area", "deletes"]).contains("not in --area"));
}

#[test]
fn failure_writes_a_page_and_prints_commands() {
    let folder = folder("failure");
    let failing = ["run", "--seeds", "0..1", "--plant", "scope_ignored", "--out", path(&folder)];
    let lines = printed(&failing, 1);
    let page = folder.join("knot-sim-seed-0.html");
    assert!(lines.contains(path(&page)), "{lines}");
    assert!(lines.contains("replay: knot-sim replay 0 --plant scope_ignored"), "{lines}");
    assert!(lines.contains("shrink: knot-sim shrink 0 --plant scope_ignored"), "{lines}");
    assert!(std::fs::read_to_string(page).expect("a page").starts_with("<!doctype html>"));
    let summary = json(&[&failing[..], &["--json"]].concat(), 1);
    assert_eq!(summary["failures"][0]["replay"], "knot-sim replay 0 --plant scope_ignored");
    std::fs::remove_dir_all(folder).expect("removed");
}

#[test]
#[cfg(feature = "l2")]
fn whole_servers_that_fail_leave_a_page_too() {
    const FAILS: &str = "
        format = 1
        seed = 3
        quiet_at_ms = 9000
        canary = true
        nodes = [{ name = 'a', zone = 'x' }, { name = 'b', zone = 'x' }, { name = 'c', zone = 'y' }]
        clients = [{ every_ms = 500 }]
        [[faults]]
        at_ms = 4000
        for_ms = 2000
        kind = 'crash'
        node = 1
        power = true
    ";
    let folder = folder("servers");
    let scenario = folder.join("fails.toml");
    std::fs::write(&scenario, FAILS).expect("written");
    let lines = printed(&["run", "--level", "2", "--scenario", path(&scenario), "--out", path(&folder)], 1);
    let page = folder.join("knot-sim-fails-seed-3-level-2.html");
    assert!(lines.contains(path(&page)), "{lines}");
    let page = std::fs::read_to_string(page).expect("a page");
    let (_, data) = page.split_once(r#"id="data">"#).expect("the data");
    let data: Value = serde_json::from_str(data.split_once("</script>").expect("its end").0).expect("JSON");
    assert_eq!(data["level"], 2);
    assert_eq!(data["violations"].as_array().map(Vec::len), Some(1), "{}", data["violations"]);
    let lives = data["lives"][1].as_array().expect("lives");
    assert_eq!((lives.len(), &lives[0][2]), (2, &Value::from("power")), "{lives:?}");
    assert_eq!(data["faults"].as_array().map(Vec::len), Some(1));
    assert!(data["operations"]["asked"].as_u64() > Some(5), "{}", data["operations"]);
    assert!(data["messages"]["sent"].as_array().is_some_and(|sent| sent.len() > 50));
    std::fs::remove_dir_all(folder).expect("removed");
}

#[test]
fn a_campaign_ends_with_its_verdict() {
    let campaign = |more: &[&str], code| {
        let folder = folder("verdict");
        let run = ["run", "--length", "tiny", "--out", path(&folder), "--seeds"];
        let lines = printed(&[&run[..], more].concat(), code);
        std::fs::remove_dir_all(folder).expect("removed");
        lines
    };
    let (plain, with_drops) = (campaign(&["0..4"], 0), campaign(&["0..4", "--drops"], 0));
    assert!(!plain.contains("\ndropped ") && with_drops.contains("\ndropped "), "{plain}{with_drops}");
    for (lines, verdict) in [
        (plain, "PASSED     no run broke a guarantee"),
        (with_drops, "PASSED     no run broke a guarantee"),
        (campaign(&["0..2", "--plant", "ack_before_persist"], 1), "FAILED     seeds 0, 1 broke a guarantee"),
        (campaign(&["0..2", "--require-marks"], 1), "FAILED     required marks were not reached"),
    ] {
        assert_eq!(lines.lines().last(), Some(verdict), "{lines}");
    }
}

fn assert_holds(file: &Path, parts: &[&str]) {
    let text = std::fs::read_to_string(file).expect("readable");
    for part in parts {
        assert!(text.contains(part), "{part} is not in {text}");
    }
}

#[test]
fn junit_lists_failed_seeds_and_keeps_names_as_text() {
    let folder = folder("junit");
    let (scenario, report) = (folder.join("<a&\"b\u{1}>.toml"), folder.join("new/junit.xml"));
    std::fs::write(&scenario, printed(&["scenario", "brief-outage"], 0)).expect("written");
    let run = |more: &[&str], code| {
        printed(&[&["run", "--seeds", "0..2", "--out", path(&folder), "--junit", path(&report)], more].concat(), code)
    };
    run(&["--scenario", path(&scenario), "--plant", "push_before_persist"], 1);
    let name = "/&lt;a&amp;&quot;b\u{fffd}&gt;.toml";
    let failure = r#"<failure message="sent before durable">"#;
    assert_holds(&report, &[r#"tests="2" failures="2" errors="0""#, r#"name="seed 1""#, failure, name, "replay: "]);
    let xml = std::fs::read_to_string(&report).expect("readable");
    assert!(!xml.contains("<a&") && !xml.contains('\u{1}'), "{xml}");
    run(&["--length", "blink", "--json"], 0);
    assert_holds(&report, &[r#"tests="1" failures="0" errors="0""#, "2 passed"]);
    run(&["--length", "blink", "--require-marks"], 1);
    assert_holds(&report, &[r#"tests="2" failures="1""#, "not reached: "]);
    run(&["--minutes", "0.0000000001"], 2);
    assert_holds(&report, &[r#"errors="1""#, "the campaign did not finish"]);
    assert!(usage_error(&["run", "--junit", "/dev/null/junit.xml"]).contains("--junit"));
    std::fs::remove_dir_all(folder).expect("removed");
}

#[test]
fn the_nightly_workflow_keeps_a_report_and_the_failure_pages() {
    let workflow = include_str!("../../examples/nightly.yml");
    let (_, step) = workflow.split_once("run: >-\n").expect("the campaign step");
    let words: Vec<&str> = step.lines().take_while(|line| !line.is_empty()).map(str::trim).collect();
    let folder = folder("nightly");
    let scenario = printed(&["scenario", "brief-outage"], 0).replace("canary = false", "canary = true");
    std::fs::write(folder.join("mine.toml"), scenario).expect("written");
    let output = Command::new("/bin/sh")
        .args(["-ec", &words.join(" ")])
        .current_dir(&folder)
        .env("PATH", Path::new(env!("CARGO_BIN_EXE_knot-sim")).with_file_name(""))
        .envs([("SCENARIO", "mine.toml"), ("MINUTES", "0.02"), ("GITHUB_RUN_NUMBER", "7")])
        .output()
        .expect("sh starts");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let kept = workflow.lines().find_map(|line| line.trim().strip_prefix("path: ")).expect("the kept folder");
    assert_holds(&folder.join(kept).join("junit.xml"), &[r#"name="seed 70000000""#]);
    assert_holds(&folder.join(kept).join("knot-sim-mine-seed-70000000.html"), &["<!doctype html>"]);
    std::fs::remove_dir_all(folder).expect("removed");
}

#[test]
fn campaign_reports_progress() {
    let output = knot_sim(&["run", "--seeds", "0..2", "--length", "blink"]);
    let stderr = String::from_utf8(output.stderr).expect("text");
    let last = stderr.lines().last().unwrap_or_default();
    assert!(
        last.starts_with("2 of 2 seeds | ") && last.contains(" marks | ") && last.ends_with(" 0 failed"),
        "{stderr}"
    );
    assert!(!stderr.contains('\u{1b}'), "no terminal, no escapes");
}

#[test]
fn a_campaign_ends_when_its_time_is_over() {
    let summary = json(&["run", "--minutes", "0.02", "--seeds", "40..", "--length", "blink", "--json"], 0);
    assert!(summary["runs"].as_u64().is_some_and(|runs| runs > 0), "{summary}");
    assert!(usage_error(&["run", "--seeds", "40.."]).contains("--minutes"));
    let both = json(&["run", "--minutes", "5", "--seeds", "40..42", "--length", "blink", "--json"], 0);
    assert_eq!(both["runs"], 2, "whichever ends first");
}

#[test]
fn one_scenario_runs_under_many_seeds() {
    let summary = json(&["run", "--scenario", "brief-outage", "--seeds", "0..3", "--json"], 0);
    assert_eq!(summary["runs"], 3);
    let own = json(&["run", "--scenario", "brief-outage", "--json"], 0);
    assert_eq!(own["runs"], 1);
    assert_ne!(
        printed(&["trace", "brief-outage", "--seed", "1"], 0),
        printed(&["trace", "brief-outage", "--seed", "2"], 0)
    );
}

#[test]
fn two_runs_are_compared_to_the_first_event_that_differs() {
    assert!(printed(&["diff", "5", "5"], 0).starts_with("identical in all "));
    let parted = printed(&["diff", "5", "--plant", "ack_before_persist", "--context", "3"], 1);
    assert!(parted.contains("--- knot-sim replay 5\n"), "{parted}");
    assert!(parted.contains("+++ knot-sim replay 5 --plant ack_before_persist\n"), "{parted}");
    let parting = json(&["diff", "5", "17", "--json"], 1);
    assert_ne!(parting["one"][0], parting["other"][0]);
}

#[test]
fn a_plan_measures_a_topology() {
    let folder = folder("plan");
    let page = folder.join("plan.html");
    let drawn = ["plan", "--scenario", "brief-outage", "--seeds", "2", "--page", path(&page)];
    let table = printed(&drawn, 0);
    for expected in ["TIMES, MS", "P50", "on all servers", "crash detected", "settled", "TRAFFIC", "busiest link"] {
        assert!(table.contains(expected), "{expected} is not in {table}");
    }
    let page = std::fs::read_to_string(page).expect("a page");
    assert!(
        page.contains("crash detected by the first") && page.contains("busiest link: "),
        "the tables are there too"
    );
    let plan = json(&["plan", "--scenario", "brief-outage", "--seeds", "2", "--json"], 0);
    assert_eq!(plan["runs"], 2);
    let ordered = |times: &Value| {
        let all: Vec<f64> = ["p50", "p95", "p99", "max"].iter().filter_map(|key| times[key].as_f64()).collect();
        all.len() == 4 && all.is_sorted()
    };
    for zone in plan["convergence"].as_array().expect("zones") {
        assert!(ordered(&zone["most_ms"]) && ordered(&zone["all_ms"]), "{zone}");
    }
    assert!(plan["detection"]["crashes"].as_u64().is_some_and(|crashes| crashes > 0), "{plan}");
    assert!(plan["busiest"]["bytes"].as_u64().is_some_and(|bytes| bytes > 0), "{plan}");
    std::fs::remove_dir_all(folder).expect("removed");
}

#[test]
fn a_machine_that_is_lost_is_noticed_before_another_takes_its_place() {
    const LOST: &str = "
        format = 1
        quiet_at_ms = 22000
        nodes = [{ name = 'a', zone = 'gb' }, { name = 'b', zone = 'gb' }, { name = 'c', zone = 'us' }]
        clients = [{ every_ms = 400, from_ms = 3000 }]
        faults = [{ at_ms = 6000, for_ms = 15000, kind = 'disk_lost', node = 2 }]
    ";
    let folder = folder("lost");
    let scenario = folder.join("lost.toml");
    std::fs::write(&scenario, LOST).expect("written");

    let plan = json(&["plan", "--scenario", path(&scenario), "--seeds", "2", "--json"], 0);
    let detection = &plan["detection"];
    assert_eq!((&detection["crashes"], &detection["back_first"]), (&2.into(), &0.into()), "{detection}");
    assert_eq!(detection["first_ms"]["count"], 2, "{detection}");
    std::fs::remove_dir_all(folder).expect("removed");
}

#[test]
fn shrink_writes_a_scenario_and_a_page() {
    let folder = folder("shrink");
    let (small, page) = (folder.join("small.toml"), folder.join("small.html"));
    let toml = printed(&["shrink", "0", "--plant", "scope_ignored", "--page", path(&page)], 0);
    std::fs::write(&small, toml).expect("written");
    printed(&["replay", path(&small), "--plant", "scope_ignored"], 1);
    assert!(page.exists());
    std::fs::remove_dir_all(folder).expect("removed");
}

#[test]
fn the_highest_seed_runs_alone() {
    printed(&["run", "--seed", "18446744073709551614", "--length", "tiny", "--jobs", "2"], 0);
    assert!(usage_error(&["run", "--seed", "18446744073709551615"]).contains("must be less than"));
}

#[test]
fn a_page_names_every_kind_of_planted_bug() {
    let folder = folder("planted");
    let page = folder.join("page.html");
    knot_sim(&["replay", "0", "--length", "tiny", "--plant", "joiner_trims", "--page", path(&page)]);
    assert!(std::fs::read_to_string(page).expect("a page").contains(r#""planted":["joiner_trims"]"#));
    std::fs::remove_dir_all(folder).expect("removed");
}

#[test]
fn errors_include_hints() {
    assert!(usage_error(&["replay", "region-los"]).contains("did you mean region-lost?"));
    assert!(usage_error(&["explain", "no such file.toml"]).contains("knot-sim list"));
    assert!(usage_error(&["replay", "17", "--until", "12"]).contains("12.5s"));
    assert!(usage_error(&["replay", "17", "--seed", "3"]).contains("remove --seed"));
    assert!(usage_error(&["replay", "17", "--plant", "nothing"]).contains("scope_ignored"));
    assert!(usage_error(&["replay"]).contains("SEED|SCENARIO|FILE"));
    assert!(usage_error(&["replay", "17", "--page", "/dev/null/a.html"]).contains("--page"));
}

#[test]
#[cfg(feature = "l2")]
fn unsupported_features_are_named() {
    let stderr = usage_error(&["replay", "hostile-member", "--level", "2"]);
    assert!(stderr.contains("level 2 does not support: hostile") && stderr.contains("run it at level 1"), "{stderr}");
    let rotten = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus-level-2/rotten-after-a-clean-stop.toml");
    let stderr = usage_error(&["run", "--scenario", rotten]);
    assert!(stderr.contains("level 1 does not support: bit_rot, misdirected_write"), "{stderr}");
    assert!(stderr.contains("add --level 2"), "{stderr}");
    let stderr = usage_error(&["replay", "3", "--level", "2", "--log"]);
    assert!(stderr.contains("remove --level"), "{stderr}");
    let stderr = usage_error(&["run", "--seeds", "0..2", "--level", "2", "--require-marks"]);
    assert!(stderr.contains("--require-marks") && stderr.contains("remove --level"), "{stderr}");
}

#[cfg(feature = "l2")]
#[test]
fn netcheck_names_the_injected_faults_reproducibly() {
    // A round has one run for each of the 19 cases.
    let rounds = knot_measure::sampled(10_u32);
    let runs = (19 * rounds).to_string();
    let table = printed(&["netcheck", "--runs", &runs], 0);
    assert!(table.contains(&format!("one_way {rounds}")) && table.contains(" 0 falsely well"), "{table}");
    assert_eq!(printed(&["netcheck", "--runs", &runs], 0), table);
}
