//! Runs the binary as a user would, apart from the environment of the test.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::output::{err, out};

/// A call of `knot` without environment variables or input.
pub fn knot(arguments: &[&str]) -> Command {
    let mut command = Command::new(crate::knot());
    command.args(arguments).env_clear().stdin(Stdio::null());
    command
}

/// Like [`knot`], with `folder` as the home and the working directory.
pub fn knot_in(folder: &Path, arguments: &[&str]) -> Command {
    let mut command = knot(arguments);
    command.env("HOME", folder).current_dir(folder);
    command
}

/// Splits a command line that has no quotes.
pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command and asserts its exit code. Returns the standard output and the standard error.
#[track_caller]
pub fn expect_exit(command: &mut Command, code: i32) -> (String, String) {
    let output = command.output().unwrap();
    let (out, err) = (out(&output), err(&output));
    assert_eq!(output.status.code(), Some(code), "{out}{err}");
    (out, err)
}
