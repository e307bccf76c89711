//! Batches: each write behaves like a request of its own.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use steps::grants::{USE_TOKENS, User, ann_with, grant};
use support::accounts::standalone;
use support::{Client, Server, Setup, cluster, wait_until};

const BATCH: &str = "/api/batch/todos";
const DOC: &str = "/api/documents/todos/k";

fn put(key: &str) -> Value {
    json!({"key": key, "kind": "put", "body": {"n": 1}})
}

fn puts(count: usize) -> Vec<Value> {
    (0..count).map(|number| put(&number.to_string())).collect()
}

fn start_chain() -> Value {
    json!({"key": "k", "kind": "put", "body": {"n": 1}, "base": "none", "idempotency_key": "start"})
}

fn next_increment(idempotency_key: &str) -> Value {
    let body = json!({"pointer": "/n", "by": 1});
    json!({"key": "k", "kind": "increment", "body": body, "base": "previous", "idempotency_key": idempotency_key})
}

#[track_caller]
fn send(client: &Client, path: &str, writes: &[Value]) -> Value {
    client.post(path, &json!({"writes": writes})).expect(200).json()["answers"].take()
}

fn statuses(answers: &Value) -> Vec<u64> {
    answers.as_array().unwrap().iter().map(|answer| answer["status"].as_u64().unwrap()).collect()
}

#[test]
fn a_single_request_repeats_a_write_of_any_kind() {
    let server = standalone();
    let client = server.client();
    let mut base = "none".to_owned();
    for (kind, method, media, body) in [
        ("put", "PUT", "json", Some(json!({"list": []}))),
        ("merge", "PATCH", "merge-patch+json", Some(json!({"n": 1}))),
        ("patch", "PATCH", "json-patch+json", Some(json!([{"op": "add", "path": "/list/-", "value": 1}]))),
        ("increment", "PATCH", "vnd.knot.increment+json", Some(json!({"pointer": "/n", "by": 2}))),
        ("delete", "DELETE", "json", None),
    ] {
        let write = json!({"key": "k", "kind": kind, "body": body, "base": base, "idempotency_key": kind});
        let first = send(&client, BATCH, &[write])[0]["result"].take();
        assert_eq!(first["changed"], true, "{kind}");

        let media = format!("application/{media}");
        let headers = [("idempotency-key", kind), ("knot-base", &base), ("content-type", &media)];
        let body = body.map(|body| body.to_string().into_bytes());
        let retry = client.request(method, DOC, &headers, body.as_deref()).expect(200).json();
        assert_eq!((&retry["etag"], &retry["base"]), (&first["etag"], &first["base"]), "{kind}");
        base = first["base"].as_str().unwrap().to_owned();
    }
    client.get(DOC).expect(410);
}

#[test]
fn a_chain_edits_its_own_version_in_order_and_counts_once() {
    let server = standalone();
    let client = server.client();
    let base = client.put(DOC, &json!({"list": ["a", "b"]})).expect(201).json()["etag"].take();
    client.put(DOC, &json!({"list": ["x", "a", "b"]})).expect(200);

    let remove_first = json!([{"op": "remove", "path": "/list/0"}]);
    let append = json!([{"op": "add", "path": "/list/1", "value": "c"}]);
    let chain = [
        json!({"key": "k", "kind": "patch", "body": remove_first, "base": base, "idempotency_key": "remove"}),
        next_increment("first"),
        json!({"key": "k", "kind": "patch", "body": append, "base": "previous", "idempotency_key": "append"}),
        next_increment("second"),
    ];
    for writes in [&chain[..2], &chain, &chain] {
        assert_eq!(statuses(&send(&client, BATCH, writes)), vec![200; writes.len()]);
    }
    assert_eq!(client.get(DOC).expect(200).json(), json!({"list": ["x", "b", "c"], "n": 2}));
}

#[test]
fn a_chain_ends_at_its_first_failure() {
    let server = standalone();
    let client = server.client();
    client.put("/api/collections/todos/schema", &json!({"properties": {"n": {"maximum": 2}}})).expect(200);

    let reset = json!({"key": "k", "kind": "merge", "body": {"n": 0}, "base": "previous"});
    let writes = [start_chain(), next_increment("1"), next_increment("2"), reset.clone(), put("other"), reset];
    assert_eq!(statuses(&send(&client, BATCH, &writes)), [201, 200, 422, 424, 201, 400]);

    // Only a write with a base gives one.
    assert_eq!(statuses(&send(&client, BATCH, &[put("k"), next_increment("3")])), [200, 424]);
}

#[test]
fn the_writes_of_a_chain_share_the_replicas_of_the_last() {
    let [a, mut b]: [Server; 2] = cluster::start(Setup::cluster(&["au", "au"])).try_into().unwrap();
    let mut chain = vec![start_chain(), next_increment("1")];
    let answers = send(&a.client(), "/api/batch/todos?w=1", &chain);
    assert_eq!(statuses(&answers), [201, 200]);
    assert_eq!(answers[0]["result"]["held_by"], 1);
    assert_eq!(b.client().get(DOC).expect(200).json(), json!({"n": 2}));

    b.kill();
    chain.push(next_increment("2"));
    assert_eq!(statuses(&send(&a.client(), "/api/batch/todos?w=1&timeout=1", &chain)), [202; 3]);
}

#[test]
fn a_bad_write_fails_alone() {
    let server = standalone();
    let client = server.client();
    let with_body = |body: &str| format!(r#"{{"key": "k", "kind": "put", "body": {body}}}"#);
    let (writes, expected): (Vec<String>, Vec<u64>) = [
        ("7".to_owned(), 400),
        (put("").to_string(), 400),
        (put("..").to_string(), 400),
        (json!({"key": "k", "kind": "post"}).to_string(), 400),
        (json!({"key": "k", "kind": "put"}).to_string(), 400),
        (json!({"key": "k", "kind": "delete", "base": "\u{e9}"}).to_string(), 400),
        (json!({"key": "k", "kind": "delete", "idempotency_key": ""}).to_string(), 400),
        (json!({"key": "k", "kind": "delete"}).to_string(), 404),
        (with_body(r#"{"a": 1, "a": 2}"#), 400),
        (with_body(r#"{"a": 1e999}"#), 400),
        (with_body(r#"{"a": "\ud800"}"#), 400),
        (with_body(&["[".repeat(50_000), "]".repeat(50_000)].concat()), 400),
        (with_body(&json!({"a": "x".repeat(1 << 20)}).to_string()), 413),
        (put("a/history").to_string(), 201),
    ]
    .into_iter()
    .unzip();

    let body = format!(r#"{{"writes": [{}]}}"#, writes.join(","));
    let reply = client.request("POST", BATCH, &[], Some(body.as_bytes())).expect(200).json();
    assert_eq!(statuses(&reply["answers"]), expected);
    client.get("/api/documents/todos/a%2Fhistory").expect(200);
    client.get(DOC).expect(404);

    client.post(BATCH, &json!({"writes": puts(129)})).expect(400);
    assert_eq!(statuses(&send(&client, BATCH, &puts(128))), [201; 128]);
}

#[test]
fn grants_scopes_and_the_audit_log_apply() {
    let server = standalone();
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[USE_TOKENS], &["write todos ann:"]);
    assert_eq!(statuses(&send(&ann.client, BATCH, &[put("ann:1"), put("bob:1")])), [201, 403]);
    let log = admin.get("/api/documents/knot.audit").expect(200).json().to_string();
    assert!(log.contains("todos/ann:1") && !log.contains("bob:1"), "{log}");

    let batch = json!({"writes": [put("ann:2")]});
    ann.client.post("/api/batch/notes", &batch).expect(403);
    ann.token(&["read"], &[]).0.post(BATCH, &batch).expect(403);
    admin.post("/api/batch/knot.users", &batch).expect(403);
}

#[test]
fn schemas_and_quotas_apply() {
    let server = standalone();
    let admin = server.client();
    admin.put("/api/collections/todos/schema", &json!({"required": ["n"]})).expect(200);
    let ann = ann_with(&admin, &grant("", 2, 100_000)).client;

    let mut writes = puts(5);
    writes[0]["body"] = json!({});
    let mut statuses = statuses(&send(&ann, BATCH, &writes));
    statuses.sort_unstable();
    assert_eq!(statuses, [201, 201, 409, 409, 422]);
}

#[test]
fn each_write_counts_against_the_rate_of_its_user() {
    let server = standalone();
    let ann = User::new(&server.client(), "ann", &[], &["write todos ann:"]).client;

    // A burst has 400 requests, and the next 200 take a second.
    let began = Instant::now();
    for _ in 0..5 {
        assert_eq!(statuses(&send(&ann, BATCH, &puts(128))), [403; 128]);
    }
    assert!(began.elapsed() > Duration::from_secs(1));
}

#[test]
fn each_write_has_its_own_replicas_token_and_base() {
    let [mut a, mut b]: [Server; 2] = cluster::start(Setup::cluster(&["au", "au"])).try_into().unwrap();
    assert_eq!(send(&a.client(), "/api/zones/au/batch/todos?w=1", &puts(1))[0]["result"]["held_by"], 1);
    b.client().get("/api/zones/au/documents/todos/0").expect(200);
    a.client().post("/api/zones/uk/batch/todos", &json!({"writes": puts(1)})).expect(421);

    b.kill();
    let only_on_a = send(&a.client(), &format!("{BATCH}?w=1&timeout=1"), &puts(40));
    assert_eq!(statuses(&only_on_a), [202; 40]);
    a.kill();
    b.restart();
    let token = only_on_a[0]["causal"].as_str().unwrap();
    b.client().request("GET", DOC, &[("knot-causal", token)], None).expect(503);

    let mut writes = puts(2);
    writes[0]["base"] = only_on_a[0]["result"]["etag"].clone();
    let answers = send(&b.client(), BATCH, &writes);
    assert_eq!(statuses(&answers), [503, 201]);
    assert_eq!(answers[0]["error"]["base"], "behind");
}

#[test]
fn the_response_counts_the_servers_that_could_hold_a_write() {
    let [mut a, mut b]: [Server; 2] = cluster::start(Setup::cluster(&["au", "uk"])).try_into().unwrap();
    let replicas_max = |server: &Server, path: &str| {
        server.client().post(path, &json!({"writes": []})).expect(200).json()["replicas_max"].as_u64()
    };
    assert_eq!(replicas_max(&a, BATCH), None);
    assert_eq!(replicas_max(&a, "/api/batch/todos?w=0"), Some(1));
    assert_eq!(replicas_max(&a, "/api/zones/au/batch/todos?w=1"), Some(0));

    // A server that is down still counts, even if this one has not seen it since its own start.
    cluster::wait_until_remembered(&a, &b);
    b.kill();
    a.kill();
    a.restart();
    assert_eq!(replicas_max(&a, "/api/batch/todos?w=1"), Some(1));
}

#[test]
fn a_delete_of_a_deleted_document_reaches_its_replicas() {
    let [a, mut b]: [Server; 2] = cluster::start(Setup::cluster(&["au", "au"])).try_into().unwrap();
    let client = a.client();
    let base = send(&client, BATCH, &[put("k")])[0]["result"]["etag"].take();
    let delete = [json!({"key": "k", "kind": "delete", "base": base, "idempotency_key": "second"})];
    let status = || statuses(&send(&client, "/api/batch/todos?w=1", &delete))[0];

    b.kill();
    client.delete(DOC).expect(200);
    assert_eq!(status(), 202);

    b.restart();
    wait_until("the peer holds the delete", || status() == 200);
}
