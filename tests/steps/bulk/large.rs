//! Imports a document that exceeds one change.

use std::time::Duration;

use serde_json::{Value, json};
use support::Server;

use super::knot;

pub const BIG: &str = "/api/documents/d/big";
pub const INCREMENT: &str = "application/vnd.knot.increment+json";
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub fn text(letter: &str, bytes: usize) -> Value {
    letter.repeat(bytes).into()
}

/// Imports `value` as `d/big`, and returns all output.
#[track_caller]
pub fn import(server: &Server, value: &Value, flags: &str, exit: i32) -> String {
    let line = json!({"key": "big", "value": value});
    std::fs::write(server.config().with_file_name("d.jsonl"), format!("{line}\n")).unwrap();
    let (out, errors) = knot(server, format!("doc import d.jsonl {flags}").trim_end(), exit);
    out + &errors
}

#[track_caller]
pub fn assert_holds(server: &Server, value: &Value) {
    // `assert_eq` would print megabytes.
    assert!(server.client().get(BIG).expect(200).json() == *value, "the document has another value");
}
