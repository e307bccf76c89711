//! Bulk writes, import and export, and the shared certificate.

mod api;
mod cells;
mod certificate;
mod commands;
mod foreign;
mod formats;
mod keys;
mod large;

use std::process::{Command, Stdio};

use support::Server;

fn command(server: &Server, arguments: &str) -> Command {
    let (mut command, home) = (Command::new(support::knot()), server.config().with_file_name(""));
    command.args(arguments.split(' ')).arg("--config").arg(server.config());
    command.env_clear().env("HOME", &home).current_dir(&home).stdin(Stdio::null());
    command
}

/// Returns stdout and stderr.
#[track_caller]
fn knot(server: &Server, arguments: &str, exit: i32) -> (String, String) {
    let output = command(server, arguments).output().unwrap();
    let [out, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    assert_eq!(output.status.code(), Some(exit), "{out}{errors}");
    (out, errors)
}

fn numbered(count: usize) -> String {
    (0..count).map(|number| format!("{{\"id\":\"k{number:05}\",\"n\":{number}}}\n")).collect()
}
