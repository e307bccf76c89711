//! What the tests in `expiry` share across tiers.

use std::time::Duration;

use support::Client;

pub const SETTINGS: &str = "/api/collections/services";
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub fn path(rest: &str) -> String {
    format!("/api/documents/services/{rest}")
}

/// The minutes that a document has left, rounded up.
pub fn minutes(client: &Client, key: &str) -> Option<u64> {
    let reply = client.get(&path(key)).expect(200);
    reply.header("knot-expires-in").map(|seconds| seconds.parse::<u64>().unwrap().div_ceil(60))
}
