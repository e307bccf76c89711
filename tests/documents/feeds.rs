//! Several feeds on one connection, and snapshots that leave out what their reader has stored.

use serde_json::{Value, json};
use steps::grants::{USE_TOKENS, User, fill};
use support::client::{Event, Events};
use support::{Client, Server, Setup};

/// Sorts the events of one connection by their feeds.
struct Feeds {
    events: Events,
    current: usize,
    unread: Vec<(usize, Event)>,
}

impl Feeds {
    fn open(client: &Client, feeds: &[Value]) -> Self {
        Self { events: client.feeds(&json!({"feeds": feeds})), current: usize::MAX, unread: Vec::new() }
    }

    /// The next event of one feed. `None` if the connection ends first.
    fn next(&mut self, index: usize) -> Option<Event> {
        loop {
            if let Some(found) = self.unread.iter().position(|(feed, _)| *feed == index) {
                return Some(self.unread.remove(found).1);
            }
            let event = self.events.next()?;
            match event.name.as_str() {
                "feed" => self.current = serde_json::from_value(event.data["index"].clone()).unwrap(),
                "heartbeat" => {}
                _ => self.unread.push((self.current, event)),
            }
        }
    }

    /// The events of one feed before its `snapshot-end`, each with its key or flags.
    fn snapshot(&mut self, index: usize) -> Vec<String> {
        let events = std::iter::from_fn(|| Some(self.next(index).expect("the snapshot has an end")));
        events.take_while(|event| event.name != "snapshot-end").map(|event| describe(&event)).collect()
    }
}

fn describe(Event { name, data, .. }: &Event) -> String {
    let name = if data["deleted"] == true { "delete" } else { name };
    format!("{name} {}", data["key"].as_str().or(data["flags"].as_str()).unwrap_or_default())
}

fn feed_of(collection: &str) -> Value {
    json!({"query": {"collection": collection, "values": true}})
}

#[test]
fn each_feed_of_a_connection_has_its_own_query_and_whole_events() {
    let server = Server::start(Setup::alone());
    let admin = server.client();
    fill(&admin, &["a/1", "a/2", "b/1"]);
    let selective = json!({"query": {"collection": "a", "where": ["n.eq.1"]}});
    let mut feeds = Feeds::open(&admin, &[feed_of("a"), feed_of("b"), selective, feed_of("a")]);
    assert_eq!(feeds.snapshot(0), ["change 1", "change 2"]);
    assert_eq!(feeds.snapshot(1), ["change 1"]);
    assert_eq!(feeds.snapshot(2), ["change 2"]);
    feeds.snapshot(3);

    // Such an event takes many chunks, and two feeds have it at the same time.
    let large = json!({"text": "x".repeat(500_000)});
    admin.put("/api/documents/a/2", &large).expect(200);
    assert_eq!(feeds.next(0).unwrap().data["value"], large);
    assert_eq!(describe(&feeds.next(2).unwrap()), "leave 2");
    let last = feeds.next(3).unwrap();
    assert_eq!(last.data["value"], large);

    admin.delete("/api/documents/a/1");
    let resuming = |since: &str| json!({"query": {"collection": "a", "since": since}, "resume_only": true});
    let of_other_server = format!("{}-1", "0".repeat(32));
    let mut resumed = Feeds::open(&admin, &[resuming(&last.id.unwrap()), resuming(&of_other_server)]);
    assert_eq!(resumed.snapshot(0), ["delete 1"]);
    assert_eq!(resumed.next(1).unwrap().data["status"], 410);
}

#[test]
fn a_snapshot_leaves_out_the_stored_versions_that_are_still_in_its_result() {
    let server = Server::start(Setup::alone());
    let admin = server.client();
    fill(&admin, &["a/changed", "a/deleted", "a/same", "a/secret"]);
    let (changes, _) = admin.changes("?collection=a", &[]).snapshot();
    let stored: Vec<Value> = changes.iter().map(|it| json!({"key": it.data["key"], "etag": it.data["etag"]})).collect();
    admin.put("/api/documents/a/changed", &json!({"n": 9})).expect(200);
    admin.delete("/api/documents/a/deleted");

    let all = json!({"query": {"collection": "a"}, "stored": stored});
    let selective = json!({"query": {"collection": "a", "where": ["n.eq.3"]}, "stored": stored});
    let mut feeds = Feeds::open(&admin, &[all.clone(), selective]);
    assert_eq!(feeds.snapshot(0), ["change changed", "delete deleted", "unchanged 0011"]);
    assert_eq!(feeds.snapshot(1), ["unchanged 0001"]);

    // A document that the snapshot has left out is in the result like any other.
    admin.put("/api/documents/a/secret", &json!({"n": 4})).expect(200);
    assert_eq!(describe(&feeds.next(1).unwrap()), "leave secret");

    let ann = User::new(&admin, "ann", &[], &["read a changed"]);
    assert_eq!(Feeds::open(&ann.client, &[all]).snapshot(0), ["change changed", "unchanged 0000"]);
}

#[test]
fn a_refused_feed_leaves_the_others_open_and_a_lost_right_ends_the_connection() {
    let server = Server::start(Setup::alone());
    let admin = server.client();
    fill(&admin, &["a/1", "b/1", "c/1"]);
    let ann = User::new(&admin, "ann", &[USE_TOKENS], &["read a", "read b"]);
    let malformed = json!({"query": {"collection": "a", "where": ["n.what"]}});
    let mut feeds = Feeds::open(&ann.client, &[feed_of("c"), malformed, feed_of("a"), feed_of("b")]);
    assert_eq!([0, 1].map(|index| feeds.next(index).unwrap().data["status"].clone()), [403, 400]);
    assert_eq!([2, 3].map(|index| feeds.snapshot(index)), [["change 1"]; 2]);

    let (limited, _) = ann.token(&["documents:b"], &["read *"]);
    let mut of_token = Feeds::open(&limited, &[feed_of("a"), feed_of("b")]);
    assert_eq!(of_token.next(0).unwrap().data["status"], 403);
    assert_eq!(of_token.snapshot(1), ["change 1"]);

    ann.set_grants(&admin, &["read a"]);
    assert_eq!(feeds.next(3).unwrap().name, "reset");
    assert!(feeds.next(2).is_none());
}

#[test]
fn each_feed_counts_against_the_limits() {
    let server = Server::start(Setup { extra: "[server.accounts]\nuser_feeds = 3\n".to_owned(), ..Setup::alone() });
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[], &["read a"]);
    let post = |count: usize| ann.client.post("/api/feeds", &json!({"feeds": vec![feed_of("a"); count]}));
    post(0).expect_error(400, "1 to 256 feeds");
    post(257).expect_error(400, "1 to 256 feeds");

    let _open = Feeds::open(&ann.client, &[feed_of("a"), feed_of("a")]);
    post(2).expect(429);

    let elsewhere = json!({"feeds": [feed_of("a")], "zone": "elsewhere"});
    assert!(ann.client.post("/api/feeds", &elsewhere).expect(421).json()["urls"].is_null());
    admin.with_token(None).post("/api/feeds", &elsewhere).expect(401);
}

#[test]
fn the_session_of_a_deleted_user_says_so_even_after_its_end() {
    let server = Server::start(Setup::alone());
    let admin = server.client();
    let ann = User::new(&admin, "ann", &[], &["read a"]);
    let refusal = |path: &str| ann.client.get(path).expect(401).json();
    ann.client.post("/api/auth/logout", &json!({})).expect(200);
    assert!(refusal("/api/users/whoami")["user_deleted"].is_null());

    admin.delete(&format!("/api/users/{}", ann.id)).expect(200);
    for body in ["/api/users/whoami", "/api/changes?collection=a"].map(refusal) {
        assert_eq!((&body["auth"], &body["user_deleted"]), (&json!("required"), &json!(true)));
    }
}
