//! Concurrent array edits.

use serde_json::{Value, json};
use support::cluster::{self, JOIN_TIMEOUT, wait_until_equal};
use support::{Server, Setup};

const MERGE: &str = "application/merge-patch+json";
const PATCH: &str = "application/json-patch+json";

fn document(name: &str) -> String {
    format!("/api/documents/lists/{name}")
}

/// Runs each closure while the other server is stopped.
fn concurrently(servers: &mut [Server], left: impl FnOnce(&Server), right: impl FnOnce(&Server)) {
    let [a, b] = servers else { panic!("two servers") };
    b.stop();
    left(a);
    a.stop();
    b.restart();
    right(b);
    a.restart();
    wait_until_equal([&*a, &*b], JOIN_TIMEOUT);
}

#[test]
fn arrays_edited_on_two_servers_merge_element_by_element() {
    let mut servers = cluster::start(Setup::cluster(&["eu", "eu"]));
    let hosts = json!({ "hosts": ["h1", "h2"] });
    let tasks =
        json!({ "tasks": [{ "id": 1, "done": false }, { "id": 2, "done": false }, { "id": 3, "done": false }] });
    let client = servers[0].client();
    for name in ["put", "merge", "patch"] {
        client.put(&document(name), &hosts).expect(201);
    }
    for name in ["different", "moved"] {
        client.put(&document(name), &tasks).expect(201);
    }
    wait_until_equal(&servers, JOIN_TIMEOUT);

    let wanted = json!({ "hosts": ["h3", "h4", "h4"] });
    let add = json!([
        { "op": "replace", "path": "/hosts/0", "value": "h3" },
        { "op": "replace", "path": "/hosts/1", "value": "h4" },
        { "op": "add", "path": "/hosts/-", "value": "h4" },
    ]);
    let same = |server: &Server| {
        let client = server.client();
        client.put(&document("new"), &wanted).expect(201);
        client.put(&document("put"), &wanted).expect(200);
        client.patch(&document("merge"), MERGE, &wanted).expect(200);
        client.patch(&document("patch"), PATCH, &add).expect(200);
    };
    let edit = |server: &Server, name: &str, operations: Value| {
        server.client().patch(&document(name), PATCH, &operations).expect(200);
    };
    let done = |index: usize| json!([{ "op": "replace", "path": format!("/tasks/{index}/done"), "value": true }]);
    concurrently(
        &mut servers,
        |left| {
            same(left);
            edit(left, "different", done(0));
            edit(left, "moved", json!([{ "op": "move", "from": "/tasks/2", "path": "/tasks/0" }]));
        },
        |right| {
            same(right);
            edit(right, "different", done(1));
            edit(right, "moved", done(2));
        },
    );

    for server in &servers {
        let read = |name: &str| server.client().get(&document(name)).expect(200).json();
        for name in ["new", "put", "merge"] {
            assert_eq!(read(name), wanted, "{name}");
        }
        assert_eq!(read("patch"), json!({ "hosts": ["h3", "h4", "h4", "h4"] }), "two adds are two elements");
        let task = |id: u32, done: bool| json!({ "id": id, "done": done });
        assert_eq!(read("different"), json!({ "tasks": [task(1, true), task(2, true), task(3, false)] }));
        assert_eq!(read("moved"), json!({ "tasks": [task(3, true), task(1, false), task(2, false)] }));
    }
}
