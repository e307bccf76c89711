//! What the tests in `upgrade` share across tiers.

use serde_json::{Value, json};
use support::accounts::wait_for_login;
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_reads};
use support::{START_TIMEOUT, Server, Setup, wait_for};

pub const MERGE: &str = "application/merge-patch+json";
pub const INCREMENT: &str = "application/vnd.knot.increment+json";

pub fn create_leaf_token(server: &Server) -> String {
    let wanted = json!({"name": "leaf", "scopes": ["leaf"]}).to_string();
    let reply = wait_for_login(&server.client(), "ann", SPREAD_TIMEOUT)
        .request("POST", "/api/tokens", &[], Some(wanted.as_bytes()))
        .expect(201);
    reply.json()["token"].as_str().unwrap().to_owned()
}

pub fn leaf_setup(origin: &Setup, token: &str, collections: &[&str]) -> Setup {
    let url = origin.url();
    let extra = format!("\n[server.origin]\nserver = '{url}'\ntoken = '{token}'\ncollections = {collections:?}\n");
    Setup { extra, ..Setup::new("leaf", "leaf") }
}

/// Also asserts that the cluster has refused none of the leaf's changes.
pub fn wait_until_synced(leaf: &Server) {
    let status = wait_for("the leaf is synced", START_TIMEOUT, || {
        Some(leaf.client().get("/api/leaf").json()).filter(|status| status["synced"] == true)
    });
    assert_eq!(status["refused"], 0, "{}", leaf.client().get("/api/leaf/refused").text());
}

#[track_caller]
pub fn assert_nothing_is_quarantined(server: &Server) {
    let status = server.client().get("/api/cluster/status").expect(200).json();
    assert_eq!(status["quarantined"], json!([]), "on {}", server.setup.name);
}

/// Writes as a user, so that new servers record an editor.
pub fn write(server: &Server, by: &str) {
    let client = wait_for_login(&server.client(), "ann", SPREAD_TIMEOUT);
    let path = |key: &str| format!("/api/documents/things/{by}-{key}");
    client
        .put(&path("map"), &json!({"name": by, "tags": ["a", "b"], "nested": {"list": [{"n": 1}, 2.5, null]}}))
        .expect(201);
    client.put(&path("list"), &json!({"hosts": ["h1", "h2"]})).expect(201);
    client.put(&path("list"), &json!({"hosts": ["h1", "h3", "h4"]})).expect(200);
    client.patch(&path("map"), MERGE, &json!({"name": null, "city": "Perth"})).expect(200);
    client.patch(&path("count"), INCREMENT, &json!({"pointer": "/visits", "by": 3})).expect(201);
    client.put(&path("gone"), &json!({"a": 1})).expect(201);
    client.delete(&path("gone")).expect(200);
    client.put(&format!("/api/zones/{}/documents/local/{by}", server.setup.zone), &json!({"by": by})).expect(201);
}

pub fn check<'a>(servers: impl IntoIterator<Item = &'a Server> + Clone, by: &str) {
    let path = |key: &str| format!("/api/documents/things/{by}-{key}");
    let expected: [(&str, Value); 3] = [
        ("map", json!({"city": "Perth", "tags": ["a", "b"], "nested": {"list": [{"n": 1}, 2.5, null]}})),
        ("list", json!({"hosts": ["h1", "h3", "h4"]})),
        ("count", json!({"visits": 3})),
    ];
    for (key, value) in expected {
        wait_until_reads(servers.clone(), &path(key), &value);
    }
    cluster::wait_until_answers(servers, &path("gone"), 410);
}

pub fn wait_for_conversion(server: &Server) {
    wait_for("the conversion", START_TIMEOUT, || server.log().contains("converted the data to format 4").then_some(()));
}
