//! Reads from stored values give what the engine gives.

use std::time::Duration;

use serde_json::{Value, json};
use steps::leaves::fixture::knot;
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Client, Server, Setup, wait_for};

const MERGE_PATCH: &str = "application/merge-patch+json";
const BACKFILL_TIMEOUT: Duration = Duration::from_secs(30);

fn stored_reads(client: &Client) -> u64 {
    let text = client.get("/metrics").expect(200).text();
    text.lines().find_map(|line| line.strip_prefix("knot_stored_reads_total ")).unwrap().parse().unwrap()
}

fn path(key: &str) -> String {
    format!("/api/documents/notes/{key}")
}

/// A GET, a list and a feed snapshot agree with `?conflicts=true`, which always asks the engine.
fn assert_reads_agree(client: &Client, keys: &[&str]) {
    let listed = client.get("/api/documents/notes").expect(200).json();
    let (events, _) = client.changes("?collection=notes&values=true", &[]).snapshot();
    assert_eq!(listed["data"].as_array().unwrap().len(), keys.len());
    for (key, entry) in keys.iter().zip(listed["data"].as_array().unwrap()) {
        let engine = client.get(&format!("{}?conflicts=true", path(key))).expect(200);
        let (value, etag) = (engine.json()["value"].take(), engine.etag());
        let read = client.get(&path(key)).expect(200);
        assert_eq!((read.text(), read.etag()), (value.to_string(), etag.clone()), "{key}");
        assert_eq!(read.header("content-type"), engine.header("content-type"));
        let event = &events.iter().find(|event| event.data["key"] == *key).unwrap().data;
        for other in [entry, event] {
            assert_eq!((&other["value"], &other["etag"]), (&value, &json!(etag.trim_matches('"'))), "{key}");
        }
    }
}

/// Compares the reads before and after this many values are stored.
fn assert_reads_agree_once_stored(server: &Server, keys: &[&str], stored: u64) {
    let client = server.client();
    // A server that has just restarted says `unconfirmed` until it has met its peer.
    let list = || client.get("/api/documents/notes").expect(200).text().replace(r#","unconfirmed":true"#, "");
    let before = list();
    assert_reads_agree(&client, keys);
    wait_for("the values are stored", BACKFILL_TIMEOUT, || {
        let count = stored_reads(&client);
        assert_eq!(list(), before);
        (stored_reads(&client) - count >= stored).then_some(())
    });
    assert_reads_agree(&client, keys);
}

#[test]
fn reads_agree_after_edits_merges_deletes_and_restarts() {
    let mut servers = cluster::start(Setup::cluster(&["au", "au"]));
    let odd = json!({"é": "\"\n\u{1}", "floats": [1.0, 1e300, -0.5], "big": u64::MAX, "": {"null": null}});
    let client = servers[0].client();
    for (key, value) in [("gone", json!({})), ("large", json!({"text": "x".repeat(100_000)})), ("odd", odd)] {
        client.put(&path(key), &value).expect(201);
    }
    client.put(&path("merged"), &json!({"n": 0})).expect(201);
    client.patch(&path("large"), MERGE_PATCH, &json!({"n": 1})).expect(200);
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
    // The large value waits for a minute without edits, or for a restart.
    servers.iter().for_each(|server| assert_reads_agree_once_stored(server, &["gone", "large", "merged", "odd"], 3));

    servers[1].kill();
    client.patch(&path("merged"), MERGE_PATCH, &json!({"n": 1, "first": true})).expect(200);
    client.delete(&path("gone")).expect(200);
    servers[0].kill();
    servers[1].restart();
    servers[1].client().patch(&path("merged"), MERGE_PATCH, &json!({"n": 2, "second": true})).expect(200);
    servers[0].restart();
    cluster::wait_until_alive(&servers);
    cluster::wait_until_equal(&servers, SPREAD_TIMEOUT);
    for server in &servers {
        let merged = server.client().get(&path("merged")).expect(200).json();
        assert!(merged["first"] == true && merged["second"] == true, "{merged}");
        server.client().get(&path("gone")).expect(410);
        assert_reads_agree_once_stored(server, &["large", "merged", "odd"], 3);
    }
}

#[test]
fn a_read_follows_each_acknowledged_write_without_the_engine() {
    let server = Server::start(Setup::new("one", "au"));
    let client = server.client();
    for number in 0..100 {
        let etag = client.put(&path("counter"), &json!({"n": number})).etag();
        let read = client.get(&path("counter")).expect(200);
        assert_eq!((read.json(), read.etag()), (json!({"n": number}), etag));
    }
    assert_eq!(stored_reads(&client), 100);
}

#[test]
fn the_snapshot_of_a_small_collection_equals_its_part_of_the_whole_feed() {
    let server = Server::start(Setup::new("one", "au"));
    let client = server.client();
    let fill = |collection: &str, count: usize| {
        let lines: String = (0..count).map(|n| format!("{}\n", json!({"key": format!("k{n}"), "value": {}}))).collect();
        let (path, kind) = (format!("/api/documents/{collection}"), [("Content-Type", "application/x-ndjson")]);
        client.request("POST", &path, &kind, Some(lines.as_bytes())).expect(200);
    };
    fill("notes", 600);
    let (_, early) = client.changes("", &[]).snapshot();
    fill("others", 2_000);
    client.put("/api/zones/au/documents/notes/k1", &json!({"n": 1})).expect(201);
    client.put(&path("k10"), &json!({"n": 2})).expect(200);
    client.delete(&path("k11")).expect(200);
    client.put("/api/documents/others/last", &json!({})).expect(201);

    for (since, prefix) in [("0", ""), ("0", "k1"), (early.id.as_deref().unwrap(), "")] {
        let (mut whole, end) = client.changes(&format!("?values=true&since={since}"), &[]).snapshot();
        let is_asked =
            |data: &Value| data["collection"] == "notes" && data["key"].as_str().unwrap().starts_with(prefix);
        whole.retain(|event| is_asked(&event.data));
        let mut feed = client.changes(&format!("?values=true&since={since}&collection=notes&prefix={prefix}"), &[]);
        let (part, part_end) = feed.snapshot();
        assert!(part.len() >= 3 && part == whole, "since {since}, prefix {prefix:?}");
        assert!(part_end.data["sequence"].as_u64() >= end.data["sequence"].as_u64());
        client.put(&path("k1live"), &json!({"since": since, "prefix": prefix}));
        assert_eq!(feed.expect("change").data["value"], json!({"since": since, "prefix": prefix}));
    }
}

#[test]
fn a_field_name_that_serde_json_reserves_survives_queries_and_restores() {
    let server = Server::start(Setup::new("n1", "au"));
    let (client, file) = (server.client(), server.data_dir().with_file_name("saved.knotbackup"));
    for text in ["[1]", "no JSON"] {
        let value = json!({"n": 1, "x": {"$serde_json::private::RawValue": text}});
        client.put(&path("a"), &value).expect(201);
        let queried = client.get("/api/documents/notes?where=n.eq.1&fields=n,x").expect(200).text();
        assert!(queried.contains(&value.to_string()), "{queried}");
        assert!(knot(&server, "doc list notes --json", 0).contains("RawValue"));
        knot(&server, &format!("backup create {}", file.display()), 0);
        client.delete(&path("a")).expect(200);
        knot(&server, &format!("backup restore {} --collection notes", file.display()), 0);
        assert_eq!(client.get(&path("a")).text(), value.to_string());
        client.delete(&path("a")).expect(200);
        std::fs::remove_file(&file).unwrap();
    }
}
