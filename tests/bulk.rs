//! Bulk writes, import and export, and the shared certificate.

mod api;
mod cells;
mod certificate;
mod commands;
mod foreign;
mod formats;
mod keys;
mod large;

use std::process::Command;

use support::{Server, cli};

fn command(server: &Server, arguments: &str) -> Command {
    let mut command = cli::knot_in(&server.config().with_file_name(""), &cli::words(arguments));
    command.arg("--config").arg(server.config());
    command
}

/// Returns stdout and stderr.
#[track_caller]
fn knot(server: &Server, arguments: &str, exit: i32) -> (String, String) {
    cli::expect_exit(&mut command(server, arguments), exit)
}

fn numbered(count: usize) -> String {
    (0..count).map(|number| format!("{{\"id\":\"k{number:05}\",\"n\":{number}}}\n")).collect()
}
