//! What a user makes the cluster store besides documents counts against their quota, and expires.

use std::net::TcpListener;
use std::time::Duration;

use futures_util::future::join_all;
use knot_domain::accounts::Caller;
use knot_engine::documents::{DocumentId, Edit, IdempotencyKey, Scope, Ttl};
use knot_engine::{EditError, EditOptions, EditRequest};
use serde_json::json;
use steps::grants::{USE_TOKENS, User, add_grant, ann_with, grant, put, try_share};
use steps::leaves::fixture::path;
use steps::spaces::{USE_SPACES, create_space, template};
use steps::users::{code_at, enrolment};
use support::accounts::try_log_in;
use support::{Client, Reply};

use super::clock::Clock;
use super::server::{Server, WALL_AT_START_MS, settings, standalone};

const MISSED_DELETES: &str = "knot.missed-deletes";
/// This number of records fills the smallest limit on history, which is 10 MB.
const RECORDS_MAX: u64 = 10_000;
const RECORD_BYTES: u64 = 1_000;
const HOUR: Duration = Duration::from_secs(3_600);

type Request<'a> = (&'a str, &'a dyn Fn() -> Reply);

#[test]
fn each_request_that_stores_a_record_counts_and_is_throttled_at_the_limit() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let admin = server.client();
    let mut own = grant("", 5, 1_000);
    own["share"] = true.into();
    let ann = User::new(&admin, "ann", &[USE_TOKENS, USE_SPACES], &[]);
    add_grant(&admin, &ann, &own).expect(200);
    let space = create_space(&ann.client, "dev", &template(&admin, "shell", &json!({})), &json!({}));
    User::new(&admin, "bob", &[], &[]);
    put(&ann.client, "kept").expect(201);

    let anonymous = admin.with_token(None);
    let user = format!("/api/users/{}", ann.id);
    let requests: [Request<'_>; 6] = [
        ("share", &|| try_share(&ann.client, ("user", "bob"), "read", "")),
        ("token", &|| ann.client.post("/api/tokens", &json!({"name": "program"}))),
        ("login", &|| try_log_in(&anonymous, "ann")),
        ("logout", &|| ann.client.delete(&format!("{user}/sessions"))),
        ("profile", &|| ann.client.put(&user, &json!({"timezone": "Europe/London"}))),
        ("space", &|| ann.client.put(&format!("/api/spaces/{space}"), &json!({"note": "mine"}))),
    ];
    // It shares its throttle with the other requests for spaces.
    let exclude_guests = || ann.client.put(&format!("/api/spaces/{space}/access"), &json!({"guests_may_enter": false}));
    for (name, request) in requests.into_iter().chain([("guests", &exclude_guests as &dyn Fn() -> Reply)]) {
        let before = history_bytes(&ann.client);
        assert!(request().status < 300, "{name}");
        assert_eq!(history_bytes(&ann.client), before + RECORD_BYTES, "{name}");
    }

    fill_usage(&clock, &server, &ann);
    for (name, request) in requests {
        assert!(request().status < 300, "{name}");
        request().expect_error(429, "history of your quota");
    }
    exclude_guests().expect_error(429, "history of your quota");
    clock.advance(Duration::from_secs(61));
    try_log_in(&anonymous, "ann").expect(200);
    exclude_guests().expect(200);

    assert_eq!(put(&ann.client, "new").expect(409).json()["quota"], "history");
    ann.client.delete(&path("todos/kept")).expect(200);
    ann.client.delete(&format!("/api/spaces/{space}")).expect(200);
}

#[test]
fn a_large_token_counts_by_its_size() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let ann = ann_with(&server.client(), &grant("", 5, 1_000));
    let long = |number: usize| json!({"collection": "todos", "prefix": format!("{number:0250}"), "access": "read"});
    let grants = json!({"name": "program", "grants": (0..64).map(long).collect::<Vec<_>>()});

    let before = history_bytes(&ann.client);
    let token = ann.client.post("/api/tokens", &grants).expect(201).json();
    let created = history_bytes(&ann.client);
    assert!(created - before >= 64 * 250, "{before} and {created}");

    let path = format!("/api/tokens/{}", token["token_id"].as_str().unwrap());
    ann.client.put(&path, &json!({"grants": (64..128).map(long).collect::<Vec<_>>()})).expect(200);
    assert!(history_bytes(&ann.client) - created >= 64 * 250);
}

#[test]
fn a_user_at_the_limit_gets_the_recovery_codes_of_a_new_factor() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let ann = ann_with(&server.client(), &grant("", 5, 1_000));
    let anonymous = server.client().with_token(None);
    fill_usage(&clock, &server, &ann);
    // The first login passes the limit, and the second is the one for this minute.
    for status in [200, 200, 429] {
        try_log_in(&anonymous, "ann").expect(status);
    }

    let mut body = enrolment(&anonymous, "ann");
    body["code"] = code_at(body["key"].as_str().unwrap(), WALL_AT_START_MS.unsigned_abs() / 1_000).into();
    let enrolled = anonymous.post("/api/auth/factor", &body).expect(200).json();
    assert!(enrolled["recovery_codes"][0].is_string(), "{enrolled}");
}

#[test]
fn missed_deletes_count_and_are_no_longer_stored_at_the_limit() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let admin = server.client();
    let ann = ann_with(&admin, &grant("", 5, 1_000));
    put(&ann.client, "kept").expect(201);
    let delete = |key: &str, attempt: &str| {
        ann.client.request("DELETE", &path(&format!("todos/{key}")), &[("idempotency-key", attempt)], None)
    };

    let before = history_bytes(&ann.client);
    for attempt in ["first", "first", "second"] {
        delete("absent", attempt).expect(404);
    }
    assert_eq!(history_bytes(&ann.client), before + 2 * RECORD_BYTES);

    fill_usage(&clock, &server, &ann);
    for attempt in ["third", "fourth", "fifth"] {
        delete("absent", attempt).expect(404);
    }
    assert_eq!(support::cluster::documents(&admin, MISSED_DELETES).len(), 3);
    delete("kept", "sixth").expect(200);
}

#[test]
fn deleted_documents_count_under_a_quota_without_bytes() {
    let clock = Clock::new();
    let server = standalone(&clock);
    let ann = User::new(&server.client(), "ann", &[], &[]);
    let few = json!({"collection": "todos", "prefix": "", "access": "write", "max_documents": 2});
    add_grant(&server.client(), &ann, &few).expect(200);

    for key in ["a", "b", "c"] {
        put(&ann.client, key).expect(201);
        ann.client.delete(&path(&format!("todos/{key}"))).expect(200);
    }
    put(&ann.client, "a").expect(201);
    let quota = ann.client.get("/api/quotas").json()["data"][0].take();
    assert_eq!([&quota["history_bytes"], &quota["max_history_bytes"]], [2 * RECORD_BYTES, RECORDS_MAX * RECORD_BYTES]);
}

#[tokio::test(start_paused = true)]
async fn a_leaf_forgets_a_missed_delete_after_a_day() {
    // The leaf's server never answers, so the clock may jump.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let origin = format!("[server.origin]\nserver = 'http://{}'\ntoken = 'none'", silent.local_addr().unwrap());
    let leaf = Server::start(settings("laptop", &origin)).await;
    let id = DocumentId::new(Scope::Global, "notes", "absent").unwrap();
    let key = Some(IdempotencyKey::new(b"first"));
    let documents = leaf.running.accounts.documents();
    let missed = documents.edit_with_ttl(&Caller::machine(), EditRequest::new(id, Edit::Delete), key, Ttl::Keep).await;
    assert_eq!(missed.unwrap(), Err(EditError::NotFound));

    for (hours, records) in [(0, 1), (23, 1), (2, 0)] {
        tokio::time::advance(hours * HOUR).await;
        tokio::time::sleep(Duration::from_secs(30)).await;
        let list =
            leaf.running.handle.query(|engine, _| engine.list(&Scope::Global, MISSED_DELETES, "", None, 9).len());
        assert_eq!(list.await.unwrap(), records);
    }
}

fn history_bytes(client: &Client) -> u64 {
    client.get("/api/quotas").expect(200).json()["data"][0]["history_bytes"].as_u64().unwrap()
}

/// Counts as many requests as the limit allows, without making them.
fn fill_usage(clock: &Clock, server: &Server, user: &User) {
    const AT_ONCE: u64 = 100;

    let handle = server.running.handle.clone();
    let usage = DocumentId::new(Scope::Global, "knot.usage", &user.id).unwrap();
    let count = EditRequest::new(usage, Edit::Increment { pointer: "/requests".to_owned(), by: 1 });
    clock.run(async move {
        for _ in 0..RECORDS_MAX / AT_ONCE {
            let edits = (0..AT_ONCE).map(|_| handle.edit_with(count.clone(), EditOptions::default()));
            assert!(join_all(edits).await.into_iter().all(|edited| edited.unwrap().is_ok()));
        }
    });
}
