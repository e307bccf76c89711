//! Runs the benchmark as a user does, at a tiny size. It asserts no figure.

#![cfg(target_os = "linux")]
#![expect(clippy::unwrap_used, reason = "tests panic on failure")]

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// The benchmark with the `knot` that `cargo test --workspace` builds beside it, and the folder for its data.
fn bench(arguments: &str) -> (Command, TempDir) {
    let binary = Path::new(env!("CARGO_BIN_EXE_knot-bench"));
    let knot = binary.with_file_name("knot");
    assert!(knot.exists(), "{} is missing; run `cargo test --workspace`", knot.display());
    let folder = tempfile::tempdir().unwrap();
    let mut command = Command::new(binary);
    command.arg("--knot").arg(knot).arg("--dir").arg(folder.path()).args(arguments.split(' '));
    (command, folder)
}

fn assert_nothing_is_left(folder: &TempDir) {
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    for process in Path::new("/proc").read_dir().unwrap().flatten() {
        let line = std::fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
        assert!(!line.contains(folder.path().to_str().unwrap()), "still running: {line}");
    }
}

/// Runs knot alone with the shortest loads, and returns the tables.
fn measure(arguments: &str) -> String {
    let (mut command, folder) = bench(&format!("--no-etcd --no-redis --seconds 0.05 --repetitions 1 {arguments}"));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_nothing_is_left(&folder);
    String::from_utf8(output.stdout).unwrap()
}

/// The cases mostly wait for idle servers, so several tests share them and run at once.
fn assert_updates_are_measured(filters: &str, cases: usize) {
    let tables = measure(&format!("--update-connections 1 --uncached-bytes 10000 {filters}"));
    for row in ["s |", "processor time per", "written to disk per update", "median |", "maximum |"] {
        let has_row = |line: &&str| line.starts_with("| `") && line.split_inclusive(" |").next().unwrap().contains(row);
        assert_eq!(tables.lines().filter(has_row).count(), cases, "{row} in\n{tables}");
    }
}

#[test]
fn every_edit_of_cached_documents_is_measured() {
    assert_updates_are_measured("--only 1kB/cached", 5);
}

#[test]
fn every_edit_of_uncached_documents_is_measured() {
    assert_updates_are_measured("--only 1kB/uncached", 5);
}

#[test]
fn updates_of_larger_documents_are_measured() {
    assert_updates_are_measured("--only 10kB/cached/append --only 100kB/uncached/put-element", 2);
}

#[test]
fn real_documents_and_ycsb_are_measured() {
    assert_updates_are_measured("--only real --only ycsb", 4);
}

#[test]
fn writes_zones_and_the_large_store_are_measured() {
    let tables = measure("writes zones large --documents 1100");
    for text in [
        "### Three servers",
        "| Writes, 32 connections, `w=1`: p99 |",
        "### Five servers, 40 ms apart",
        "| Writes, 1 connection, `w=2` |",
        "### 1,100 documents",
        "| Feed snapshot, receiving server |",
        "| Written to disk per edit, accepting server |",
    ] {
        assert!(tables.contains(text), "{text} is not in\n{tables}");
    }
}

#[test]
fn imports_are_measured() {
    let tables = measure("imports --documents 1100");
    assert_eq!(tables.matches("processor time per document").count(), 5, "{tables}");
}

#[test]
fn contended_documents_are_measured() {
    let tables = measure("--group 10kB --group append --group counter");
    assert_eq!(tables.matches("processor time per edit").count(), 8, "{tables}");
    assert_eq!(tables.matches("multiple of one writer's cost").count(), 5, "{tables}");
}

#[test]
fn an_interrupt_stops_the_servers_and_removes_their_data() {
    let (mut command, folder) = bench("--no-etcd --no-redis writes --seconds 0.05 --repetitions 100");
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut progress = BufReader::new(child.stderr.take().unwrap()).lines();
    assert!(progress.any(|line| line.unwrap().contains("1 connection")));
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert_nothing_is_left(&folder);
}

#[test]
fn a_missing_rival_is_explained() {
    for (arguments, hint) in [
        ("--etcd /nonexistent/etcd", "apt-get install etcd-server"),
        ("--no-etcd --redis /nonexistent/redis-server", "apt-get install redis-server"),
    ] {
        let (mut command, _folder) = bench(arguments);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&output.stderr).contains(hint), "{hint}");
    }
}
