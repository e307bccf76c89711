//! Imports of documents that exceed one change, and restores of counters.

use serde_json::{Value, json};
use steps::bulk::knot;
use steps::bulk::large::{BIG, INCREMENT, TIMEOUT, assert_holds, import, text};
use support::accounts::standalone;
use support::output::assert_has;
use support::{Server, Setup, cluster, wait_for};

#[test]
fn a_complete_document_is_not_taken_for_an_interrupted_one() {
    let server = standalone();
    let value = json!({"a": 1, "b": text("b", 600_000), "c": text("c", 600_000)});
    server.client().put(BIG, &json!({"a": 1})).expect(201);
    assert_has(&import(&server, &value, "--mode create", 0), " 1 unchanged");
    import(&server, &value, "", 0);
    server.client().patch(BIG, "application/merge-patch+json", &json!({"c": null})).expect(200);
    assert_has(&import(&server, &value, "--mode create", 0), " 1 unchanged");
    assert_holds(&server, &json!({"a": 1, "b": value["b"]}));
    // An earlier version of a growing array equals the first steps of a later one.
    let list = |length: usize| json!({"list": vec![text("x", 600_000); length]});
    for length in [4, 2] {
        server.client().delete(BIG).expect(200);
        import(&server, &list(length), "", 0);
    }
    assert_has(&import(&server, &list(4), "--mode create", 0), " 1 unchanged");
    assert_holds(&server, &list(2));
}

#[test]
fn records_around_a_large_one_keep_their_order() {
    let server = standalone();
    let large = json!({"a": text("a", 1_000_000), "b": text("b", 1_000_000), "c": text("c", 1_000_000)});
    let lines = [json!({"first": 1, "a": 1}), large.clone(), json!({"b": 2})];
    let body = lines.map(|value| json!({"key": "big", "value": value}).to_string()).join("\n");
    let reply = server.client().request("POST", "/api/documents/d?mode=merge", &[], Some(body.as_bytes())).text();
    let statuses: Vec<Value> = reply.lines().map(|line| line.parse::<Value>().unwrap()["status"].take()).collect();
    assert_eq!(json!(statuses), json!([201, 200, 200, null]));
    assert_holds(&server, &json!({"first": 1, "a": large["a"], "b": 2, "c": large["c"]}));
}

#[test]
fn a_restored_counter_counts_concurrent_increments() {
    let increment =
        |server: &Server, by: i64| server.client().patch(BIG, INCREMENT, &json!({"pointer": "/n", "by": by}));
    let mut servers = cluster::start(Setup::cluster(&["au"; 2]));
    increment(&servers[0], 10).expect(201);
    knot(&servers[0], "backup create b", 0);
    servers[0].client().delete(BIG).expect(200);
    knot(&servers[0], "backup restore b --document d/big", 0);
    cluster::wait_until_equal(&servers, TIMEOUT);
    // Each server increments while the other is down.
    servers[1].kill();
    increment(&servers[0], 1).expect(200);
    servers[0].kill();
    servers[1].restart();
    increment(&servers[1], 2).expect(200);
    assert_holds(&servers[1], &json!({"n": 12}));
    servers[0].restart();
    for server in &servers {
        wait_for("both increments count", TIMEOUT, || (server.client().get(BIG).json()["n"] == 13).then_some(()));
        assert_eq!(server.client().get(&format!("{BIG}?conflicts=true")).json()["conflicts"], json!([]));
    }
}
