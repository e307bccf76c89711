//! Many open feeds at once: each reader holds its result, and a write costs nothing for the feeds that it does not concern.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Instant;

use knot_engine::{Random, Seed};
use serde_json::{Value, json};
use steps::queries::{Condition, Documents, SortField, change, conditions, matching, order, parameter, path, sort};
use support::client::{Event, Events};
use support::{Client, START_TIMEOUT, Server, Setup};

use super::reads;

/// A reader with the model of its query.
struct Reader {
    events: Events,
    conditions: Vec<Condition>,
    /// The order and the limit.
    window: Option<(Vec<SortField>, usize)>,
    /// With their ranks.
    held: BTreeMap<String, (Value, String)>,
}

impl Reader {
    fn open(client: &Client, random: &mut Random, has_window: bool) -> Self {
        let count = u64::from(!has_window) + random.below(2);
        let (conditions, mut query) = conditions(random, count);
        let window = has_window.then(|| {
            let fields = random.below(3);
            (order(fields, random), 1 + random.index(6))
        });
        window.iter().for_each(|(order, limit)| write!(query, "{}&limit={limit}", parameter(order)).unwrap());
        let events = client.changes(&format!("?collection=things&values=true{query}"), &[]);
        Self { events, conditions, window, held: BTreeMap::new() }
    }

    /// A reader that misses an update never has the result, and its read times out.
    fn read_until_it_holds(&mut self, documents: &Documents) {
        let mut expected = Vec::from_iter(matching(documents, &self.conditions));
        let limit = self.window.as_ref().map_or(usize::MAX, |(_, limit)| *limit);
        self.window.iter().for_each(|(order, _)| sort(&mut expected, order));
        expected.truncate(limit);

        let began = Instant::now();
        while self.result() != expected {
            let Event { name, data, .. } = self.events.next().expect("the feed is open");
            if name == "heartbeat" {
                // It may have been waiting since before the last write.
                assert!(began.elapsed() < START_TIMEOUT, "{:?} {:?}: {:?}", self.conditions, self.window, self.held);
                continue;
            }

            let text = |field: &str| data[field].as_str().unwrap_or_default().to_owned();
            if name == "change" && data["deleted"] == false {
                self.held.insert(text("key"), (data["value"].clone(), text("rank")));
            } else if name != "snapshot-end" {
                assert!(self.held.remove(&text("key")).is_some(), "{name} {data} names a document that is not held");
            }
            assert!(self.held.len() <= limit);
        }
    }

    fn result(&self) -> Vec<(String, Value)> {
        let mut held = Vec::from_iter(&self.held);
        held.sort_by_key(|(_, (_, rank))| rank);
        held.into_iter().map(|(key, (value, _))| (key.clone(), value.clone())).collect()
    }
}

#[test]
fn every_reader_holds_its_result_or_the_first_of_it() {
    let server = Server::start(Setup::new("n1", "au"));
    let (mut random, mut documents) = (Random::new(&Seed::from([6; 32]), "live"), Documents::new());
    let client = server.client();
    client.put("/api/collections/things", &json!({"indexes": ["a"]})).expect(200);
    (0..30).for_each(|_| change(&client, &mut documents, ("k", 25), &mut random));
    let mut readers: Vec<Reader> = (0..40).map(|n| Reader::open(&client, &mut random, n % 2 == 0)).collect();
    for _ in 0..40 {
        readers.iter_mut().for_each(|reader| reader.read_until_it_holds(&documents));
        (0..=random.below(6)).for_each(|_| change(&client, &mut documents, ("k", 25), &mut random));
    }
}

#[test]
fn a_write_is_read_once_however_many_live_queries_it_does_not_match() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    let open = |room: usize| {
        let mut events = client.changes(&format!("?collection=things&where=room.eq.{room}"), &[]);
        events.expect("snapshot-end");
        events
    };
    let (mut rooms, before): (Vec<Events>, _) = ((0..100).map(open).collect(), reads(&client));
    (0..20).for_each(|n| drop(client.put(&path(&format!("k{n}")), &json!({"room": 500})).expect(201)));
    client.put(&path("last"), &json!({"room": 7})).expect(201);
    assert_eq!(rooms[7].expect("change").data["key"], "last");
    assert!(reads(&client) - before < 50, "{}", reads(&client) - before);
}

#[test]
fn a_feed_with_a_limit_starts_over_and_refuses_what_it_cannot_follow() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    ["a", "b", "c"].iter().for_each(|key| drop(client.put(&path(key), &json!({})).expect(201)));
    let query = "?collection=things&order=key().desc&limit=1";
    let (_, end) = client.changes(query, &[]).snapshot();
    let resumed = client.changes(&format!("{query}&since={}", end.id.unwrap()), &[]).take(3);
    let told = resumed.map(|event| format!("{} {}", event.name, event.data["key"].as_str().unwrap_or("-")));
    assert_eq!(told.collect::<Vec<_>>(), ["reset -", "change c", "snapshot-end -"]);
    for (query, status, words) in [
        ("collection=things&order=a", 400, "need a `limit`"),
        ("limit=1", 400, "needs a `collection`"),
        ("collection=things&limit=1001", 400, "1 to 1000"),
        ("collection=things&limit=1&since=now", 400, "begins with a snapshot"),
        ("collection=things&limit=1&zone=gb", 421, "gb"),
    ] {
        client.get(&format!("/api/changes?{query}")).expect_error(status, words);
    }
}

#[test]
fn the_number_of_open_feeds_is_configurable() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let config = std::fs::read_to_string(server.config()).unwrap();
    std::fs::write(server.config(), config.replace("[server]\n", "[server]\nmax_feeds = 4\n")).unwrap();
    server.kill();
    server.restart();
    let _open = [(); 3].map(|()| server.client().changes("", &[]));
    server.client().get("/api/changes").expect_error(503, "limit 4, and 3 per host");
}
