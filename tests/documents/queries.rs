//! Queries on lists and feeds, compared with a model that evaluates conditions as data and never parses one.
//!
//! 1. The pages of a list, joined, are the matching documents in the order that the manual defines.
//! 2. While other documents change, they still have each unchanged one exactly once.
//! 3. A reader that applies a feed's events holds the query's result, wherever it has resumed.

mod indexes;
mod live;

use knot_engine::{Random, Seed};
use serde_json::{Value, json};
use steps::queries::{Documents, change, cli, conditions, list, matching, path};
use support::client::Event;
use support::{Client, Server, Setup};

/// The documents that the server has read since its start.
fn reads(client: &Client) -> u64 {
    let metrics = client.get("/metrics").text();
    let counts = metrics.lines().filter(|line| line.starts_with("knot_stored_reads") || line.starts_with("knot_reads"));
    counts.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

#[test]
fn keys_fields_and_counts_select_what_they_name() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    for (key, n) in [("a", 3), ("ab", 2), ("b%20c", 1), ("gone", 0)] {
        client.put(&path(key), &json!({"n": n, "at": {"city": key, "zip": 1}})).expect(201);
    }
    assert!(client.delete(&path("gone")).status < 300);
    let keys = |query: &str| list(&client, query, || {}).0.into_iter().map(|(key, _)| key).collect::<Vec<_>>();
    let named = "&key=b+c&key=gone&key=a&key=absent&key=a&key=&key=b";
    assert_eq!([keys(named), keys(&format!("{named}&limit=1"))], [["a", "b c"]; 2]);
    assert_eq!(keys(&format!("{named}&order=n&limit=1")), ["b c", "a"]);
    assert_eq!([keys(&format!("{named}&prefix=a")), keys(&format!("{named}&where=n.gt.1"))], [["a"]; 2]);
    for order in ["", "&order=at.city"] {
        let (entries, _) = list(&client, &format!("&where=n.eq.3&fields=at.city,absent{order}"), || {});
        assert_eq!(entries, [("a".to_owned(), json!({"at": {"city": "a"}}))]);
        let (entries, _) = list(&client, &format!("&where=n.eq.3&values=false{order}"), || {});
        assert_eq!(entries, [("a".to_owned(), Value::Null)]);
    }
    let page = |query: &str| client.get(&format!("/api/documents/things?limit=1{query}"));
    let counts = ["", "&prefix=a", named, "&where=n.eq.9"]
        .map(|query| page(&format!("&count=true{query}")).json()["count"].take());
    assert_eq!((json!(counts), page("").json().get("count")), (json!([3, 2, 2, 0]), None));
    page("&where=n.eqq.1").expect_error(400, "`eqq` is not an operator at character 3 of where=n.eqq.1");
    page("&order=n&after=a").expect_error(400, "not the `next` of a list with this order");
    page("&order=n&order=at").expect_error(400, "order");
    client.get("/api/changes?where=n").expect_error(400, "expected an operator");
}

#[test]
fn the_command_line_queries_exports_and_watches() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    for (key, due, done) in [("a", 2, false), ("b", 3, false), ("c", 4, true), ("d", 1, false)] {
        client.put(&path(key), &json!({"due": due, "done": done})).expect(201);
    }
    let listed = cli(&server, "list things --where done.is.false --where due.gt.1 --order due.desc --count --json");
    let listed: Value = serde_json::from_str(&listed).unwrap();
    assert_eq!(json!([listed["count"], listed["data"][0]["key"], listed["data"][1]["key"]]), json!([2, "b", "a"]));
    let exported = cli(&server, "export things --where done.is.true");
    assert_eq!(exported, "{\"collection\":\"things\",\"key\":\"c\",\"value\":{\"done\":true,\"due\":4}}\n");
    assert_eq!(cli(&server, "export things --where due.gt.9"), "");
    let id = client.changes("?since=now", &[]).expect("snapshot-end").id.unwrap();
    client.put(&path("a"), &json!({"done": true})).expect(200);
    let watched = cli(&server, &format!("watch things --where done.is.false --since {id} --once --json"));
    let watched: Value = serde_json::from_str(&watched).unwrap();
    assert_eq!(json!([watched["key"], watched["matches"], watched["deleted"]]), json!(["a", false, false]));
}

fn apply(mirror: &mut Documents, Event { name, data, .. }: &Event) {
    let key = data["key"].as_str().unwrap_or_default().to_owned();
    match name.as_str() {
        "change" if data["deleted"] == false => drop(mirror.insert(key, data["value"].clone())),
        "change" | "leave" => drop(mirror.remove(&key)),
        "reset" => mirror.clear(),
        _ => {}
    }
}

#[test]
fn a_reader_of_a_feed_holds_the_result_wherever_it_resumes() {
    let mut server = Server::start(Setup::new("n1", "au"));
    let (mut random, mut documents) = (Random::new(&Seed::from([2; 32]), "feeds"), Documents::new());
    let (client, mut leaves) = (server.client(), 0);
    (0..40).for_each(|_| change(&client, &mut documents, ("k", 25), &mut random));
    for round in 0..25 {
        let (conditions, query) = conditions(&mut random, 1);
        let (mut mirror, mut id) = (Documents::new(), String::new());
        let open = |id: &str| client.changes(&format!("?collection=things&values=true&since={id}{query}"), &[]);
        for _ in 0..4 {
            let mut events = open(&id);
            (0..random.below(3)).for_each(|_| change(&client, &mut documents, ("k", 25), &mut random));
            for event in events.by_ref().take(1 + random.index(8)) {
                apply(&mut mirror, &event);
                leaves += usize::from(event.name == "leave");
                id = event.id.unwrap();
                if event.name == "snapshot-end" {
                    break;
                }
            }
            (0..3).for_each(|_| change(&client, &mut documents, ("k", 25), &mut random));
        }
        if round % 10 == 0 {
            server.kill();
            server.restart();
        }
        open(&id).take_while(|event| event.name != "snapshot-end").for_each(|event| apply(&mut mirror, &event));
        assert_eq!(mirror, matching(&documents, &conditions), "{conditions:?}");
    }
    assert!(leaves > 20, "{leaves}");
}

#[test]
fn a_feed_names_only_the_documents_that_its_reader_may_hold() {
    let server = Server::start(Setup::new("n1", "au"));
    let client = server.client();
    let put =
        |key: &str, done: bool, n: u8| assert!(client.put(&path(key), &json!({"done": done, "n": n})).status < 300);
    let open = |since: &str| client.changes(&format!("?where=done.eq.false&since={since}"), &[]);
    let summary = |event: Event| {
        assert!(event.data.get("value").is_none(), "{event:?}");
        let name = if event.data["deleted"] == true { "delete" } else { &event.name };
        format!("{name} {}", event.data["key"].as_str().unwrap_or("-"))
    };
    [("a", false), ("b", true), ("c", false), ("d", true)].iter().for_each(|(key, done)| put(key, *done, 0));
    let (mut whole, mut later) = (open(""), open("now"));
    let (first, _) = whole.snapshot();
    assert!(later.snapshot().0.is_empty());
    let resumed = open(first[0].id.as_ref().unwrap()).take(2).map(summary);
    assert_eq!(resumed.collect::<Vec<_>>(), ["change c", "snapshot-end -"]);

    [("b", true, 1), ("b", true, 2), ("a", true, 1), ("a", true, 2)]
        .iter()
        .for_each(|(key, done, n)| put(key, *done, *n));
    assert!(["a", "c"].iter().all(|key| client.delete(&path(key)).status < 300));
    put("d", false, 1);
    // The feed may read a value after a later write, and so report the delete of `a` at once.
    let told = |events: support::client::Events, count| {
        events.take(count).map(summary).map(|told| told.replace("delete a", "leave a")).collect::<Vec<_>>()
    };
    assert_eq!(told(whole, 3), ["leave a", "delete c", "change d"]);
    assert_eq!(told(later, 4), ["leave b", "leave a", "delete c", "change d"]);
}
