//! Documents with a time to live, on real servers. The engine's tests and the swarm cover faults and clocks.

use serde_json::{Value, json};
use steps::expiry::{SETTINGS, TIMEOUT, minutes, path};
use steps::leaves::fixture::knot;
use support::cluster::{self, wait_until_answers};
use support::{Client, Reply, Server, Setup};

const MERGE: &str = "application/merge-patch+json";
const INCREMENT: &str = "application/vnd.knot.increment+json";

fn import(client: &Client, query: &str, records: &Value) -> Reply {
    let (path, body) = (format!("/api/documents/services{query}"), records.to_string());
    client.request("POST", &path, &[("content-type", "application/json")], Some(body.as_bytes()))
}

#[test]
fn an_expired_document_is_a_delete_in_every_feed() {
    let servers = cluster::start(Setup::cluster(&["au", "au", "gb"]));
    let mut feeds: Vec<_> = servers.iter().map(|server| server.client().changes("?collection=services", &[])).collect();
    feeds.iter_mut().for_each(|feed| drop(feed.snapshot()));
    servers[0].client().put(&path("web?ttl=1h&w=2"), &json!({"port": 80})).expect(201);
    let renewed = servers[2].client().put(&path("web?ttl=1s"), &json!({"port": 80})).expect(200);
    assert_eq!(renewed.json()["changed"], true);
    for feed in &mut feeds {
        while feed.expect("change").data["deleted"] != true {}
    }
    wait_until_answers(&servers, &path("web"), 410);
    let zonal = "/api/zones/gb/documents/services/web";
    servers[2].client().put(&format!("{zonal}?ttl=1s"), &json!({})).expect(201);
    wait_until_answers(&servers[2..], zonal, 410);
}

#[test]
fn a_put_replaces_the_deadline_and_a_patch_keeps_it() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let (client, body) = (server.client(), json!({"port": 80}));
    client.put(&path("a?ttl=30m"), &body).expect(201);
    client.patch(&path("a"), MERGE, &json!({"up": true})).expect(200);
    server.kill();
    server.restart();
    assert_eq!(minutes(&client, "a"), Some(30));
    let cached = client.request("GET", &path("a"), &[("if-none-match", "*")], None).expect(304);
    assert!(cached.header("knot-expires-in").is_some());
    client.patch(&path("a?ttl=1h"), MERGE, &json!({})).expect(200);
    assert_eq!(minutes(&client, "a"), Some(60));
    client.put(&path("a"), &json!({"port": 80, "up": true})).expect(200);
    assert_eq!(minutes(&client, "a"), None);

    assert_eq!(client.put(SETTINGS, &json!({"ttl": "600s"})).expect(200).json()["ttl"], "10m");
    client.patch(&path("a"), MERGE, &json!({"up": false})).expect(200);
    client.patch(&path("b"), MERGE, &body).expect(201);
    client.put(&path("c"), &body).expect(201);
    client.put(&path("d?ttl=never"), &body).expect(201);
    import(&client, "", &json!([{"key": "e"}])).expect(200);
    import(&client, "?ttl=20m", &json!([{"key": "f"}, {"key": "g", "texts": vec!["x".repeat(500_000); 5]}]))
        .expect(200);
    import(&client, "?mode=merge", &json!([{"key": "f", "more": 1}, {"key": "h"}])).expect(200);
    let left = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|key| minutes(&client, key));
    assert_eq!(left, [None, Some(10), Some(10), None, Some(10), Some(20), Some(20), Some(10)]);
    assert!(client.get("/metrics").expect(200).text().contains("knot_expiring_documents 6"));

    for ttl in ["0s", "999ms", "30", "3651d", "soon", ""] {
        client.put(&path(&format!("x?ttl={ttl}")), &body).expect_error(400, "`ttl` is not valid");
        client.put(SETTINGS, &json!({"ttl": ttl})).expect_error(400, "`ttl` is not valid");
    }
    client.delete(&path("a?ttl=1s")).expect_error(400, "takes no `ttl`");
    client.put("/api/collections/knot.users", &json!({"ttl": "1s"})).expect(400);
    client.get(&path("x")).expect(404);
}

#[test]
fn never_wins_against_a_deadline_that_its_server_has_not_seen() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    servers[0].client().put(&path("web?w=1"), &json!({})).expect(201);
    servers[1].kill();
    servers[0].client().put(&path("web?ttl=1h"), &json!({})).expect(200);
    servers[0].kill();
    servers[1].restart();
    servers[1].client().put(&path("web?ttl=never"), &json!({})).expect(200);
    servers[0].restart();
    cluster::wait_until_equal(&servers, TIMEOUT);
    servers.iter().for_each(|server| assert_eq!(minutes(&server.client(), "web"), None));
}

#[test]
fn an_idempotency_key_covers_the_time_to_live() {
    let server = Server::start(Setup::new("n1", "au"));
    let headers = [("idempotency-key", "one"), ("content-type", "application/json")];
    let put = |rest| server.client().request("PUT", &path(rest), &headers, Some(b"{}")).status;
    assert_eq!(["a?ttl=1h", "a?ttl=60m", "a?ttl=2h", "a?ttl=never", "a"].map(put), [201, 200, 422, 422, 422]);
    assert_eq!(put("a?initial_ttl=1h"), 422);
}

#[test]
fn dry_runs_count_a_moved_deadline_as_a_change() {
    let server = Server::start(Setup::new("n1", "au"));
    let (client, file) = (server.client(), server.data_dir().with_file_name("saved.knotbackup"));
    client.put(&path("a?ttl=1h"), &json!({"key": "a"})).expect(201);
    knot(&server, &format!("backup create {}", file.display()), 0);
    for (ttl, changed) in [("", 1), ("", 0), ("&ttl=1h", 2), ("&ttl=never", 2)] {
        for is_dry in [true, false] {
            let query = format!("?errors_only=true&dry_run={is_dry}{ttl}");
            assert_eq!(
                import(&client, &query, &json!([{"key": "a"}, {"key": "a"}])).json()["changed"],
                changed,
                "{query}"
            );
        }
    }
    let preview = knot(&server, &format!("backup restore {} --collection services --dry-run", file.display()), 0);
    assert!(preview.contains("services/a"), "{preview}");
}

#[test]
fn the_command_line_sets_deadlines_and_settings() {
    let server = Server::start(Setup::new("n1", "au"));
    let knot = |arguments: &str| knot(&server, arguments, 0);
    knot("doc put services/a {} --ttl 1h");
    assert_eq!(minutes(&server.client(), "a"), Some(60));
    knot("doc patch services/a {} --ttl never");
    assert_eq!(minutes(&server.client(), "a"), None);
    knot("doc settings services --ttl 30s --index port --index host");
    assert!(knot("doc settings services --drop-index host").starts_with("ttl:     30s\nindexes: port\n"));
}

#[test]
fn a_restore_into_a_running_server_keeps_each_time_to_live() {
    let server = Server::start(Setup::new("n1", "au"));
    let (client, file) = (server.client(), server.data_dir().with_file_name("saved.knotbackup"));
    client.put(&path("short?ttl=10m"), &json!({})).expect(201);
    client.put(&path("kept"), &json!({})).expect(201);
    knot(&server, &format!("backup create {}", file.display()), 0);
    client.put(SETTINGS, &json!({"ttl": "1h"})).expect(200);
    ["short", "kept"].into_iter().for_each(|key| drop(client.delete(&path(key)).expect(200)));
    knot(&server, &format!("backup restore {} --collection services", file.display()), 0);
    assert_eq!(["short", "kept"].map(|key| minutes(&client, key)), [Some(10), None]);
}

#[test]
fn a_rate_limit_starts_again_after_its_window() {
    let server = Server::start(Setup::new("n1", "au"));
    let (client, one) = (server.client(), json!({"pointer": "/n", "by": 1}));
    let count = |query: &str| client.patch(&path(&format!("ann?{query}")), INCREMENT, &one);
    assert_eq!(count("initial_ttl=1h&recreate=true").expect(201).json()["total"], 1);
    assert_eq!(count("initial_ttl=2h&recreate=true").expect(200).json()["total"], 2);
    assert_eq!(minutes(&client, "ann"), Some(60));
    count("ttl=1s").expect(200);
    wait_until_answers([&server], &path("ann"), 410);
    count("").expect(410);
    assert_eq!(count("initial_ttl=2h&recreate=true").expect(201).json()["total"], 1);
    assert_eq!(minutes(&client, "ann"), Some(120));

    count("ttl=1h&initial_ttl=1h").expect_error(400, "cannot be combined");
    count("initial_ttl=soon").expect_error(400, "`initial_ttl` is not valid");
    client.put(&path("ann?recreate=true"), &json!({})).expect_error(400, "takes `recreate`");
    client.delete(&path("ann")).expect(200);
    knot(&server, "doc patch services/ann {\"up\":true} --recreate --initial-ttl 3h", 0);
    assert_eq!((client.get(&path("ann")).json(), minutes(&client, "ann")), (json!({"up": true}), Some(180)));
}

#[test]
fn the_feed_and_the_history_tell_an_expiry_from_a_delete() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    client.put(&path("deleted?ttl=1h"), &json!({})).expect(201);
    client.delete(&path("deleted")).expect(200);
    client.put(&path("expired?ttl=1s"), &json!({})).expect(201);
    wait_until_answers([&server], &path("expired"), 410);
    server.kill();
    server.restart();
    let (events, _) = client.changes("?collection=services&since=0", &[]).snapshot();
    let flags: Vec<_> = events.iter().map(|event| (&event.data["key"], event.data.get("expired"))).collect();
    assert_eq!(flags, [(&json!("deleted"), None), (&json!("expired"), Some(&json!(true)))]);
    for (key, expiries) in [("deleted", 0), ("expired", 1)] {
        let history = client.get(&path(&format!("{key}/history"))).expect(200).json();
        let changes = history["data"].as_array().unwrap();
        assert_eq!(changes.iter().filter(|change| change["expired"] == true).count(), expiries, "{history}");
    }
}
