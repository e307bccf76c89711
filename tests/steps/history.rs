//! What the tests in `history` share across tiers.

use std::time::Duration;

use serde_json::{Value, json};
use support::cluster::{self, documents, wait_until_equal};
use support::{Client, Server, Setup, cli, wait_for};

pub const TIMEOUT: Duration = Duration::from_secs(60);
pub const HOT: &str = "/api/documents/things/hot";
pub const GONE: &str = "/api/documents/things/gone";
pub const NEW: &str = "/api/documents/things/new";
/// Enough for a trim: 100 versions stay, and at least a fifth of the log has to go.
pub const EDITS: u64 = 160;

pub fn short(mut setup: Setup) -> Setup {
    let variables = [("KNOT_HISTORY", "1s"), ("KNOT_COLLECTION_HISTORY", "kept=forever")];
    setup.variables.extend(variables.map(|(name, value)| (name, value.to_owned())));
    setup
}

pub fn setups() -> Vec<Setup> {
    Setup::cluster(&["au"; 3]).into_iter().map(short).collect()
}

pub fn start(setups: Vec<Setup>) -> Vec<Server> {
    let servers = cluster::start(setups);
    servers[0].client().put(HOT, &json!({"n": 0})).expect(201);
    servers[0].client().put(GONE, &json!({"a": 1})).expect(201);
    wait_until_equal(&servers, TIMEOUT);
    servers
}

pub fn merge(server: &Server, path: &str, patch: &Value) {
    let reply = server.client().patch(path, "application/merge-patch+json", patch);
    assert!(matches!(reply.status, 200 | 201), "{}", reply.text());
}

pub fn churn(server: &Server) {
    server.client().delete(GONE).expect(200);
    (1..=EDITS).for_each(|n| merge(server, HOT, &json!({"n": n})));
}

pub fn history(server: &Server, query: &str) -> Value {
    server.client().get(&format!("{HOT}/history{query}")).json()
}

pub fn trimming(server: &Server) -> Value {
    server.client().get("/api/cluster/status").expect(200).json()["history"].take()
}

pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, TIMEOUT, || condition().then_some(()));
}

pub fn wait_until_purged(server: &Server, path: &str) {
    wait_until(&format!("{} purges {path}", server.setup.name), || server.client().get(path).status == 404);
}

pub fn wait_until_trimmed(servers: &[Server]) {
    for server in servers {
        wait_until(&format!("{} trims", server.setup.name), || history(server, "?limit=1")["start"].as_u64() > Some(5));
        wait_until_purged(server, GONE);
    }
}

pub fn wait_until_all_hold(servers: &[Server], expected: &Value) {
    for server in servers {
        let what = format!("{} holds {expected}", server.setup.name);
        wait_until(&what, || json!(documents(&server.client(), "things")) == *expected);
    }
    wait_until_equal(servers, TIMEOUT);
}

/// Runs a command against a server. Returns its exit code, and stdout followed by stderr.
pub fn knot(server: &Server, command: &str) -> (i32, String) {
    let output = cli::knot(&cli::words(command))
        .env("KNOT_SERVER", server.setup.url())
        .env("KNOT_TOKEN", server.client().token().unwrap())
        .output()
        .unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

pub fn metric(server: &Server, name: &str) -> u64 {
    let text = server.client().get("/metrics").text();
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
        .unwrap_or_else(|| panic!("{name}: {text}"))
}

pub fn page(user: &Client, path: &str) -> String {
    let cookie = format!("__Host-knot={}", user.token().unwrap());
    user.with_token(None).request("GET", path, &[("cookie", &cookie)], None).expect(200).text()
}

/// Runs a stopped server under another cluster key, so that its writes reach no other server.
pub fn while_partitioned(server: &mut Server, write: impl FnOnce(&Server)) {
    let connected = server.setup.clone();
    server
        .configure(|setup| setup.cluster.as_mut().unwrap().keys = vec!["NDJuIFxrRbWLp6tKhVzyqNs5H5fCK1Cl".to_owned()]);
    server.restart();
    write(server);
    assert!(server.stop().success());
    server.configure(|setup| *setup = connected);
}

/// Also waits until a force-left server has dismissed the late edits of its own record, which takes up to 5 s.
pub fn settled_unplaced(server: &Server) -> Vec<Value> {
    let is_own_record = |row: &Value| row["document"].as_str().unwrap().starts_with("global/knot.servers/");
    let is_settled = |row: &Value| row["reason"] != "pending" && !is_own_record(row);
    wait_for("no edit is pending", TIMEOUT, || {
        let list = server.client().get("/api/cluster/unplaced").expect(200).json();
        list["data"].as_array().filter(|rows| rows.iter().all(is_settled)).cloned()
    })
}

pub fn write_own(server: &Server) {
    merge(server, HOT, &json!({"own": true}));
    merge(server, NEW, &json!({"own": true}));
}

/// The collection after `churn` and `write_own`.
pub fn merged() -> Value {
    json!({"hot": {"n": EDITS, "own": true}, "new": {"own": true}})
}

/// n2 deletes `HOT` and edits `GONE` in a partition, and restarts after it was force-left and the cluster has trimmed.
pub fn return_after_force_leave(write_first: fn(&Server)) -> Vec<Server> {
    let mut servers = start(setups());
    assert!(servers[2].stop().success());
    while_partitioned(&mut servers[2], |server| {
        write_first(server);
        server.client().delete(HOT).expect(200);
        merge(server, GONE, &json!({"b": 2}));
    });
    assert_eq!(knot(&servers[0], "cluster force-leave n2 --force").0, 0);
    churn(&servers[0]);
    wait_until_trimmed(&servers[..2]);
    servers[2].restart();
    servers
}

/// n2 returns with a delete of `HOT` that has lost, and with an edit of the purged `GONE`.
pub fn cluster_with_unplaced_edits() -> Vec<Server> {
    let servers = return_after_force_leave(|_| ());
    wait_until_all_hold(&servers, &json!({"hot": {"n": EDITS}}));
    wait_until("both edits are listed", || settled_unplaced(&servers[2]).len() == 2);
    servers
}
