//! Bounded history on real servers with a retention of one second: trimming, purging, and servers that return.

mod away;

use knot_server::storage::{JournaledStorage, Query, Storage, Table, Write};
use serde_json::{Value, json};
use steps::history::{
    EDITS, GONE, HOT, NEW, TIMEOUT, churn, cluster_with_unplaced_edits, history, knot, merge, merged, metric, page,
    return_after_force_leave, settled_unplaced, setups, short, start, trimming, wait_until, wait_until_all_hold,
    wait_until_purged, wait_until_trimmed, while_partitioned, write_own,
};
use support::accounts::{PASSWORD, create_administrator, log_in};
use support::cluster::{documents, wait_until_equal};
use support::output::assert_has;
use support::{Client, Reply, Server, Setup, wait_for};

#[test]
fn a_trimmed_history_says_where_it_begins_and_a_collection_may_keep_everything() {
    let mut servers = start(vec![short(Setup::new("one", "au"))]);
    let client = servers[0].client();
    let hash = |row: &Value| row["hash"].as_str().unwrap().to_owned();
    let first = hash(&history(&servers[0], "")["data"][0]);
    client.put("/api/documents/kept/a", &json!({})).expect(201);
    client.delete("/api/documents/kept/a").expect(200);
    churn(&servers[0]);
    let etag = client.get(HOT).etag();
    wait_until_trimmed(&servers);
    client.get("/api/documents/kept/a").expect(410);
    assert!(metric(&servers[0], "knot_history_trimmed_changes_total") > 0);
    assert_eq!(metric(&servers[0], "knot_history_purged_documents_total"), 1);

    // Without a retention the start no longer moves.
    let server = &mut servers[0];
    assert!(server.stop().success());
    server.setup.variables.push(("KNOT_HISTORY", "forever".to_owned()));
    server.restart();
    assert_eq!(client.get(HOT).etag(), etag);
    let whole = history(server, "");
    let (start, rows) = (whole["start"].as_u64().unwrap(), whole["data"].as_array().unwrap());
    assert!(start > 0 && rows.len() >= 100 && start + rows.len() as u64 == EDITS + 1, "{start}, {}", rows.len());
    assert_eq!(history(server, "?limit=1000"), json!({"data": rows, "next": null, "start": start}));
    assert_eq!(history(server, &format!("?limit=1&before={}", start + 2))["next"], start + 1);
    assert_eq!(history(server, &format!("?limit=1&before={}", start + 1))["next"], Value::Null);
    assert_eq!(history(server, "?before=1"), json!({"data": [], "next": null, "start": start}));
    assert_eq!(client.get(&format!("{HOT}?at={}", hash(&rows[0]))).json(), json!({"n": start}));
    client.get(&format!("{HOT}?at={first}")).expect_error(404, "retention");
    assert_has(&knot(server, "doc history things/hot").1, "the history begins here");
    let (code, text) = knot(server, "doc revert things --to 1h");
    assert_eq!((code, client.get(HOT).etag()), (1, etag), "{text}");
    assert_has(&text, "hot: its history no longer reaches that far");
    assert_has(&text, "have been purged are not seen");
    let oldest = knot_http::api::rfc3339(knot_engine::Wall(rows[0]["time"].as_i64().unwrap()));
    assert_has(&knot(server, &format!("doc revert things --to {oldest} --dry-run")).1, "changed   hot  /n");
    create_administrator(&server.client(), "ann");
    let edge = page(&log_in(&server.client(), "ann"), &format!("/documents/global/things/hot?before={}", start + 2));
    assert_has(&edge, "The history begins here");
    assert_eq!(edge.matches(">Diff</a>").count(), 1);
    client.put(GONE, &json!({"b": 2})).expect(201);
    assert_eq!(client.get(GONE).json(), json!({"b": 2}));
}

#[test]
fn the_feed_resets_only_readers_that_may_have_missed_a_purged_delete() {
    let mut servers = start(vec![short(Setup::new("one", "au"))]);
    let (server, client) = (&servers[0], servers[0].client());
    // More than two pages of a snapshot with values.
    (0..40).for_each(|key| merge(server, &format!("{NEW}{key}"), &json!({"key": key})));
    let follow = |since: &str| client.changes(&format!("?collection=things&values=true&since={since}"), &[]);
    let mut following = follow("0");
    let before = following.snapshot().1.id.unwrap();
    client.delete(GONE).expect(200);
    wait_until_purged(server, GONE);
    let delete = following.expect("change");
    assert_eq!(delete.data["deleted"], true);
    assert!(servers[0].stop().success());
    servers[0].restart();

    let mut late = follow(&before);
    let reset = late.expect("reset");
    assert_has(&reset.data.to_string(), "older than the history");
    let (changes, end) = late.snapshot();
    assert_eq!(changes.len(), 41);
    for (since, expected) in
        [(Some("0".to_owned()), 41), (reset.id, 41), (changes[4].id.clone(), 36), (end.id, 0), (delete.id, 0)]
    {
        assert_eq!(follow(since.as_ref().unwrap()).snapshot().0.len(), expected, "{since:?}");
    }
    // The account directory reaches the end of the feed although the last update is purged.
    create_administrator(&servers[0].client(), "ann");
}

#[test]
fn ended_sessions_revoked_tokens_and_logins_are_purged_and_the_rest_stays() {
    let server = Server::start(short(Setup::new("one", "au")));
    create_administrator(&server.client(), "ann");
    let (machine, ann, ended) = (server.client(), log_in(&server.client(), "ann"), log_in(&server.client(), "ann"));
    let [kept, revoked] =
        ["kept", "revoked"].map(|name| ann.post("/api/tokens", &json!({"name": name})).expect(201).json());
    let status_with = |token: &Value| machine.with_token(token["token"].as_str()).get("/api/users").status;
    assert_eq!([&kept, &revoked].map(status_with), [200, 200]);
    let id = revoked["token_id"].as_str().unwrap();
    assert!(ann.delete(&format!("/api/tokens/{id}")).status < 300);
    ended.post("/api/auth/logout", &json!({})).expect(200);

    wait_until_purged(&server, &format!("/api/documents/knot.tokens/{id}"));
    wait_until_purged(&server, &format!("/api/documents/knot.uses/{id}"));
    wait_until("the ended session is deleted", || documents(&machine, "knot.sessions").len() == 1);
    let events = |event: &str| ann.get(&format!("/api/audit-logs?event={event}")).expect(200).json()["count"].take();
    wait_until("logins leave the audit log", || events("user.login") == 0);
    assert_eq!(["user.create", "token."].map(events), [1, 3]);
    assert_eq!([&kept, &revoked].map(status_with), [200, 401]);
    ended.get("/api/users").expect(401);
}

#[test]
fn a_history_is_missing_or_whole_while_its_document_is_created() {
    let server = Server::start(Setup::new("one", "au"));
    let (writer, reader) = (server.client(), server.client());
    for number in 0..200 {
        let path = format!("{NEW}{number}");
        std::thread::scope(|scope| {
            let creation = scope.spawn(|| writer.put(&path, &json!({"a": 1})).expect(201));
            let reply = loop {
                let is_created = creation.is_finished();
                let reply = reader.get(&format!("{path}/history"));
                if is_created || reply.status != 404 {
                    break reply;
                }
            };
            assert_eq!(reply.expect(200).json()["data"].as_array().map(Vec::len), Some(1));
        });
    }
}

#[test]
fn a_force_left_server_returns_and_lists_what_it_cannot_place() {
    let mut servers = return_after_force_leave(write_own);
    wait_until_all_hold(&servers, &merged());
    servers[2].kill();
    servers[2].restart();
    assert_eq!(settled_unplaced(&servers[2]).len(), 2);
    for key in merged().as_object().unwrap().keys() {
        super::files::open_file(&servers[2].client(), &format!("/api/documents/things/{key}"));
    }

    let server = &servers[2];
    let list: Value = serde_json::from_str(&knot(server, "cluster unplaced list --json").1).unwrap();
    let entry = |reason: &str| {
        list["data"].as_array().unwrap().iter().find(|row| row["reason"] == reason).unwrap_or_else(|| panic!("{list}"))
    };
    let (conflict, deleted) = (entry("conflict"), entry("deleted"));
    assert_eq!((&conflict["document"], &conflict["fields"]), (&json!("global/things/hot"), &json!([])));
    let path = format!("/api/cluster/unplaced/{}", deleted["number"]);
    assert_eq!(server.client().get(&path).json()["value"], json!({"a": 1, "b": 2}));
    assert_has(&knot(server, &format!("cluster unplaced show {}", deleted["number"])).1, r#""b": 2"#);
    assert_has(&knot(server, "status").1, "edits that could not be merged: 2");
    assert_eq!(metric(server, "knot_unplaced_edits"), 2);

    // Seeing the cluster is not enough to see values.
    let role = server.client().post("/api/roles", &json!({"name": "Watchers", "permissions": [12]})).expect(201).json();
    server
        .client()
        .post("/api/users", &json!({"username": "ann", "password": PASSWORD, "roles": [role["role_id"]]}))
        .expect(201);
    let watcher = log_in(&server.client(), "ann");
    assert_eq!(watcher.get("/api/cluster/unplaced").expect(200).json()["data"][0]["fields"], Value::Null);
    assert_has(&page(&watcher, "/cluster-info"), "global/things/gone");
    watcher.get(&path).expect(403);
    watcher.delete(&path).expect(403);

    let dismiss = format!("cluster unplaced dismiss {} {}", conflict["number"], deleted["number"]);
    assert_eq!(knot(server, &dismiss).0, 2);
    assert_eq!(knot(server, &format!("{dismiss} --yes")).0, 0);
    servers[2].kill();
    servers[2].restart();
    servers[2].client().get(&path).expect_error(404, "no such entry");
    assert_eq!(trimming(&servers[2])["unplaced"], 0);
}

#[test]
fn a_server_with_unplaced_edits_does_not_leave() {
    let mut servers = cluster_with_unplaced_edits();
    let server = &mut servers[2];
    let (code, text) = knot(server, "cluster leave --wait");
    assert_eq!(code, 6);
    assert_has(&text, "knot cluster unplaced list");
    server.client().post("/api/cluster/leave", &json!({})).expect_error(409, "unplaced edits (2)");
    assert_eq!(knot(server, "cluster unplaced dismiss --all").0, 2);
    assert_eq!(knot(server, "cluster unplaced dismiss --all --yes"), (0, "2 dismissed\n".to_owned()));
    server.client().get(GONE).expect(404);
    assert_eq!(knot(server, "cluster leave").0, 0);
    assert!(server.wait_for_exit().success());
}

fn press(user: &Client, path: &str) -> Reply {
    let cookie = format!("__Host-knot={}", user.token().unwrap());
    user.with_token(None).request("POST", path, &[("cookie", &cookie), ("sec-fetch-site", "same-origin")], Some(b""))
}

#[test]
fn grants_decide_which_unplaced_edits_an_operator_reads_and_applies() {
    let servers = cluster_with_unplaced_edits();
    let (server, client) = (&servers[2], servers[2].client());
    let grants = json!([{"collection": "things", "prefix": "ho", "access": "write"}]);
    let role = client.post("/api/roles", &json!({"name": "Ops", "permissions": [1000], "grants": grants})).json();
    client
        .post("/api/users", &json!({"username": "ann", "password": PASSWORD, "roles": [role["role_id"]]}))
        .expect(201);
    let operator = log_in(&server.client(), "ann");
    for row in settled_unplaced(server) {
        let status = if row["document"] == "global/things/hot" { 200 } else { 403 };
        let path = format!("/api/cluster/unplaced/{}", row["number"]);
        operator.get(&path).expect(status);
        operator.post(&format!("{path}/apply"), &json!({})).expect(status);
    }
    assert_eq!(operator.get("/api/cluster/unplaced").json()["data"][0]["fields"], Value::Null);
}

#[test]
fn applying_from_the_page_keeps_what_was_written_after_the_listing() {
    const NESTED: &str = "/api/documents/things/nested";
    let mut servers = start(setups());
    create_administrator(&servers[0].client(), "ann");
    merge(&servers[0], NESTED, &json!({"same": 0, "list": ["a", "b"]}));
    wait_until_equal(&servers, TIMEOUT);
    assert!(servers[2].stop().success());
    while_partitioned(&mut servers[2], |server| {
        merge(server, NESTED, &json!({"a/b": {"x~": "mine"}, "c": "mine", "list": ["a", "b", "mine"]}));
        server.client().delete(HOT).expect(200);
    });
    assert_eq!(knot(&servers[0], "cluster force-leave n2 --force").0, 0);
    servers[0].client().delete(NESTED).expect(200);
    (1..=EDITS).for_each(|n| merge(&servers[0], HOT, &json!({"n": n})));
    for server in &servers[..2] {
        wait_until("the history is trimmed", || history(server, "")["start"].as_u64() > Some(5));
        wait_until("the document is purged", || server.client().get(NESTED).status == 404);
    }
    merge(&servers[0], NESTED, &json!({"same": 0, "earlier": 0, "list": ["a", "b"]}));
    servers[2].restart();
    let server = &servers[2];
    wait_until("both edits are listed", || settled_unplaced(server).len() == 2);
    merge(server, NESTED, &json!({"a/b": {"theirs": true}, "c": "theirs", "same": null, "list": ["b", "theirs"]}));

    let ann = log_in(&server.client(), "ann");
    assert_has(&page(&ann, "/cluster-info"), r#"action="/cluster-info/unplaced/apply""#);
    let first = format!("/cluster-info/unplaced/{}/apply", settled_unplaced(server)[0]["number"]);
    for (path, message) in [(first.as_str(), "Edit applied."), ("/cluster-info/unplaced/apply", "All edits applied.")] {
        assert_has(&page(&ann, press(&ann, path).expect(303).header("location").unwrap()), message);
    }
    let nested = json!({"a/b": {"x~": "mine", "theirs": true}, "c": "mine", "list": ["b", "mine", "theirs"]});
    wait_until_all_hold(&servers, &json!({"gone": {"a": 1}, "nested": nested}));
    let conflicted = servers[0].client().get("/api/documents/things?conflicts=true").json();
    assert_eq!(conflicted["data"][0]["conflicts"][0]["values"][1]["value"], "theirs");
    let dismissed = press(&ann, "/cluster-info/unplaced/dismiss").expect(303);
    assert_has(&page(&ann, dismissed.header("location").unwrap()), "All entries dismissed.");
}

#[test]
fn a_new_machine_under_an_old_name_receives_trimmed_documents() {
    let mut servers = start(setups());
    churn(&servers[2]);
    wait_until_trimmed(&servers);
    assert!(servers[2].stop().success());
    servers[2] = Server::start(servers[2].setup.clone());
    wait_until_all_hold(&servers, &json!({"hot": {"n": EDITS}}));
    assert!(history(&servers[2], "")["start"].as_u64() > Some(0));
    assert_eq!(servers[2].client().get(HOT).etag(), servers[0].client().get(HOT).etag());
    write_own(&servers[2]);
    wait_until_all_hold(&servers, &merged());

    // The old machine holds trimming back until the remedy is applied.
    servers[0].client().delete(NEW).expect(200);
    let command = wait_for("the old machine is named", TIMEOUT, || {
        Some(trimming(&servers[0])["held_back_by"][0]["remedy"].as_str()?.split_once(": knot ")?.1.to_owned())
    });
    assert_eq!(knot(&servers[0], &command).0, 0);
    servers.iter().for_each(|server| wait_until_purged(server, NEW));
}

#[test]
fn a_joiner_keeps_what_it_wrote_before_its_first_sync() {
    let mut setups = setups();
    let mut joiner = Server::prepare(setups.remove(2));
    let mut servers = start(setups);
    churn(&servers[0]);
    wait_until_trimmed(&servers);
    servers.iter_mut().for_each(|server| assert!(server.stop().success()));
    joiner.restart();
    write_own(&joiner);
    merge(&joiner, GONE, &json!({"b": 2}));
    servers.iter_mut().for_each(Server::restart);
    servers.push(joiner);
    let mut expected = merged();
    expected["gone"] = json!({"b": 2});
    wait_until_all_hold(&servers, &expected);
}

fn lose_changes(server: &Server, texts: &[&str]) {
    let storage = JournaledStorage::open(&server.data_dir()).unwrap();
    let all =
        Query { table: Table::Changes, start: Vec::new().into(), end: vec![0xff; 64].into(), bytes_max: usize::MAX };
    let mut rows = storage.scan(&all).unwrap().entries;
    rows.retain(|(_, value)| texts.iter().any(|text| String::from_utf8_lossy(value).contains(text)));
    assert_eq!(rows.len(), texts.len());
    let writes: Vec<Write> =
        rows.into_iter().map(|(key, _)| Write { table: Table::Changes, key, value: None }).collect();
    storage.commit(&[&writes]).unwrap();
    storage.close().unwrap();
}

#[test]
fn a_damaged_document_breaks_nothing_else_and_a_lost_revocation_stays_in_force() {
    let mut servers = start(vec![Setup::new("one", "au")]);
    let server = &mut servers[0];
    create_administrator(&server.client(), "ann");
    let (client, ended) = (server.client(), log_in(&server.client(), "ann"));
    ended.post("/api/auth/logout", &json!({})).expect(200);
    merge(server, HOT, &json!({"n": "doomed"}));
    assert!(server.stop().success());
    lose_changes(server, &["doomed", "revoked_at", "user.create"]);
    server.restart();

    // A stored value outlives its changes until the server has tried to load them, as it does for an edit.
    client.get(&format!("{HOT}/history")).expect(503);
    client.patch(HOT, "application/merge-patch+json", &json!({})).expect(503);
    let refused = wait_for("the stored value is withdrawn", TIMEOUT, || {
        let answer = client.get(HOT);
        assert!(answer.status != 200 || answer.json() == json!({"n": "doomed"}), "an older value is served");
        (answer.status != 200).then_some(answer)
    });
    assert!(refused.expect_error(503, "damaged").header("retry-after").is_some());
    ended.get("/api/users").expect(503);
    assert_eq!(client.get("/api/audit-logs").expect(200).json()["count"], 1);
    let lost = wait_for("three documents are lost", TIMEOUT, || {
        let list = client.get("/api/cluster/damaged").expect(200).json();
        list["data"].as_array().filter(|rows| rows.iter().filter(|row| row["state"] == "lost").count() == 3).cloned()
    });
    client.post("/api/roles", &json!({"name": "Watchers"})).expect(201);
    let list = client.get("/api/documents/things").expect(200).json();
    assert_eq!((&list["data"][0]["key"], &list["damaged"]), (&json!("gone"), &json!(["hot"])));
    let mut feed = client.changes("?collection=things&values=true", &[]);
    let (snapshot, end) = feed.snapshot();
    assert_eq!((snapshot.len(), &end.data["incomplete"]), (1, &json!(true)));
    assert_eq!(client.changes("?collection=things&prefix=g", &[]).snapshot().1.data.get("incomplete"), None);
    log_in(&server.client(), "ann").get("/api/sessions").expect(200);
    assert_has(&knot(server, "status").1, "damaged documents: 3");
    assert_has(&knot(server, "cluster damaged list").1, "global/things/hot");
    assert_eq!(metric(server, "knot_damaged_documents"), 3);

    for row in lost {
        let (code, text) = knot(server, &format!("cluster damaged dismiss {} --yes", row["number"]));
        assert_eq!(code, 0, "{text}");
    }
    assert_eq!(feed.expect("change").data["value"], json!({"n": 0}));
    ended.get("/api/users").expect(401);
    assert_eq!(trimming(server)["damaged"], 0);
}
