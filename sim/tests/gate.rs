//! Level 3: real processes. Without root, `ip` and `setpriv`, these tests print SKIPPED.

#![cfg(target_os = "linux")]

#[path = "support/host.rs"]
mod host;

use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command};
use std::sync::RwLock;
use std::time::{Duration, Instant};

use knot_engine::Faults;
use knot_sim::checker::Invariant;
use knot_sim::l3;
use knot_sim::level::Level;
use knot_sim::library::named;
use knot_sim::report::Report;
use knot_sim::scenario::Scenario;

use crate::host::{BINARY, knot_sim, machine, probe_host};

/// A real-time run holds this lock exclusively, so that no other test slows it down.
static PROCESSORS: RwLock<()> = RwLock::new(());

const TIMEOUT: Duration = Duration::from_secs(30);

fn brief_outage() -> Scenario {
    named("brief-outage").expect("it is in the library").scenario().expect("it is a scenario")
}

fn assert_passes(level: Level, report: &Report) {
    assert!(report.violations.is_empty(), "{level:?}: {:#?}", report.violations);
    assert!(report.settled_us.is_some(), "{level:?}: {report:#?}");
    let account = &report.account;
    assert!(account.kept > 40 && account.kept == account.acknowledged, "{level:?}: {account:?}");
    assert!(account.stale > 0, "{level:?}: the sites were cut off from each other: {account:?}");
    assert!(report.counts.datagrams_lost > 0 && report.counts.crashes > 0, "{level:?}: {:?}", report.counts);
}

#[test]
fn one_scenario_is_played_at_every_level() {
    for level in [Level::Engines, Level::Servers] {
        assert_passes(level, &level.run(brief_outage(), Faults::default()).expect("it is built"));
    }
    let Some(_machine) = machine() else { return };
    let report = l3::run(brief_outage(), &BINARY).expect("the host works");
    assert_passes(Level::Processes, &report);
    assert_eq!(report.left_behind, None);
}

#[test]
fn a_swarm_runs_on_real_processes() {
    let Some(_machine) = machine() else { return };
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus-swarm/backup-beside-a-leaf.toml");
    let output = knot_sim(&["replay", file, "--level", "3", "--log"]).output().expect("knot-sim starts");
    let log = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && log.contains("n1 restore_server"), "{output:?}");
}

#[test]
fn a_failed_run_keeps_its_logs() {
    let Some(_machine) = machine() else { return };
    let nodes = ["a", "b"].map(|name| format!("[[nodes]]\nname = \"{name}\"\nzone = \"z\"\n"));
    let calm = format!("format = 1\nquiet_at_ms = 500\n{}", nodes.concat());
    let calm = Scenario::from_toml(&calm).expect("a scenario");
    let report = l3::run(Scenario { canary: true, ..calm }, &BINARY).expect("the host works");
    let [violation] = &report.violations[..] else { panic!("{:#?}", report.violations) };
    assert_eq!(violation.invariant, Invariant::Canary);
    let folder = report.left_behind.expect("it failed");
    let log = std::fs::read_to_string(folder.join("a").join("log")).expect("readable");
    assert!(!log.is_empty());
    std::fs::remove_dir_all(folder).expect("removable");
}

#[test]
fn host_errors_exit_with_3() {
    let error_of = |command: &mut Command| {
        let output = command.output().expect("knot-sim starts");
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        String::from_utf8(output.stderr).expect("text")
    };
    let message = error_of(knot_sim(&["replay", "brief-outage", "--level", "3"]).env(l3::BINARY_VARIABLE, "/none"));
    assert!(message.contains("not found at /none") && message.contains("hint: run `cargo build"), "{message}");
    let Some(_machine) = machine() else { return };
    let message = error_of(knot_sim(&["run", "--scenario", "brief-outage", "--level", "3"]).env("TMPDIR", "/none"));
    assert!(message.contains("/none") && message.contains("TMPDIR"), "{message}");
}

fn ip(arguments: &[&str]) -> Vec<String> {
    let output = Command::new("ip").args(arguments).output().expect("ip starts");
    String::from_utf8_lossy(&output.stdout).split_whitespace().map(str::to_owned).collect()
}

fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(begun.elapsed() < TIMEOUT, "{what} within {TIMEOUT:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn servers_die_with_the_simulator_and_the_next_run_cleans_up() {
    let Some(_machine) = machine() else { return };
    let folder = tempfile::tempdir().expect("a folder");
    let run = knot_sim(&["replay", "brief-outage", "--level", "3"]).env("TMPDIR", folder.path()).spawn();
    let mut run = KillOnDrop(run.expect("knot-sim starts"));
    let prefix = format!("knot-sim-{}-", run.0.id());
    let namespaces = || ip(&["netns", "list"]).into_iter().filter(|word| word.starts_with(&prefix)).collect::<Vec<_>>();
    let is_server =
        |pid: &&String| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "knot");
    let (namespace, server) = wait_for("a server runs", || {
        let running =
            |name: String| Some((name.clone(), ip(&["netns", "pids", &name]).iter().find(is_server)?.clone()));
        namespaces().into_iter().find_map(running)
    });
    run.0.kill().expect("it runs");
    run.0.wait().expect("it was started here");
    wait_for("the server is gone", || (!is_server(&&server)).then_some(()));

    let left = Command::new("ip").args(["netns", "exec", &namespace, "sleep", "600"]).spawn();
    let mut left = KillOnDrop(left.expect("ip starts"));
    let pid = left.0.id().to_string();
    wait_for("something runs there", || ip(&["netns", "pids", &namespace]).contains(&pid).then_some(()));
    probe_host();
    let ended = wait_for("it was ended", || left.0.try_wait().expect("it was started here"));
    assert_eq!(ended.signal(), Some(9), "{ended}");
    assert_eq!(namespaces(), Vec::<String>::new());
}
