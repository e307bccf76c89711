//! What the tests in `schemas` share across tiers.

use serde_json::{Value, json};
use support::{Client, Reply};

pub const INCREMENT: &str = "application/vnd.knot.increment+json";
pub const SETTINGS: &str = "/api/collections/notes";
pub const SCHEMA: &str = "/api/collections/notes/schema";
pub const NOTE: &str = "/api/documents/notes/a";

pub fn schema() -> Value {
    json!({"required": ["n"], "properties": {"n": {"maximum": 5}, "tags": {"items": {"type": "string"}}}})
}

pub fn add(client: &Client, by: i64) -> Reply {
    client.patch(NOTE, INCREMENT, &json!({"pointer": "/n", "by": by}))
}
