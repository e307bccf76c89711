//! Runs the `knot-sim` binary.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;

pub(crate) fn knot_sim(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_knot-sim")).args(arguments).output().expect("knot-sim starts")
}

/// Asserts the exit code and returns stdout.
pub(crate) fn printed(arguments: &[&str], code: i32) -> String {
    let output = knot_sim(arguments);
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

pub(crate) fn json(arguments: &[&str], code: i32) -> Value {
    serde_json::from_str(&printed(arguments, code)).expect("JSON")
}

pub(crate) fn folder(name: &str) -> PathBuf {
    let folder = std::env::temp_dir().join(format!("knot-sim-cli-{name}-{}", std::process::id()));
    std::fs::create_dir_all(&folder).expect("a folder");
    folder
}

pub(crate) fn path(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}
