//! What the tests in `revert` share across tiers.

use std::process::Command;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use support::{Client, Server, wait_for};

use crate::grants::User;

const READ_AND_EDIT: [u16; 2] = [1001, 1002];

pub struct Printed {
    pub code: i32,
    pub out: String,
    pub err: String,
}

pub fn user(server: &Server, name: &str) -> Client {
    User::new(&server.client(), name, &READ_AND_EDIT, &[]).client
}

pub fn path(key: &str) -> String {
    format!("/api/documents/c/{key}")
}

/// A time that is after all earlier writes, and before all later ones.
pub fn now() -> String {
    let now = Timestamp::now();
    let has_passed = || (Timestamp::now().as_millisecond() > now.as_millisecond()).then_some(());
    wait_for("the clock advances", Duration::from_secs(5), has_passed);
    format!("{now:.3}")
}

pub fn run(url: &str, client: &Client, arguments: &str) -> Printed {
    let mut command = Command::new(support::knot());
    command.args(["doc", "revert"]).args(arguments.split(' ')).env_clear();
    let output = command.env("KNOT_SERVER", url).env("KNOT_TOKEN", client.token().unwrap()).output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    Printed { code: output.status.code().unwrap(), out, err }
}

/// Reverts with the admin token, and returns the report.
#[track_caller]
pub fn revert(server: &Server, arguments: &str, exit: i32) -> Value {
    let Printed { code, out, err } = run(&server.setup.url(), &server.client(), &format!("{arguments} --json"));
    assert_eq!(code, exit, "{out}{err}");
    serde_json::from_str(&out).unwrap()
}

pub fn documents(server: &Server) -> Value {
    json!(support::cluster::documents(&server.client(), "c"))
}
