//! The change feed: positions, memory use and access revocation.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;

use serde_json::{Value, json};
use support::{Client, Server, Setup, cluster};

fn put(client: &Client, key: &str) {
    assert!(matches!(client.put(&format!("/api/documents/things/{key}"), &json!({"key": key})).status, 200 | 201));
}

fn keys(events: &[support::client::Event]) -> BTreeSet<String> {
    let things = events.iter().filter(|event| event.data["collection"] == "things");
    things.map(|event| event.data["key"].as_str().unwrap().to_owned()).collect()
}

/// Returns whether the feed resets, and the snapshot's documents.
fn resumed(client: &Client, id: &str) -> (bool, BTreeSet<String>) {
    let mut feed = client.changes(&format!("?since={id}"), &[]);
    let (mut seen, mut starts_over) = (Vec::new(), false);
    loop {
        let event = feed.next().expect("the snapshot has an end");
        match event.name.as_str() {
            "reset" => starts_over = true,
            "change" => seen.push(event),
            "snapshot-end" => break,
            _ => {}
        }
    }
    let first = client.changes("", &[("last-event-id", id)]).next().unwrap();
    assert_eq!(first.name == "reset", starts_over, "{first:?}");
    (starts_over, keys(&seen))
}

fn named(keys: &[&str]) -> BTreeSet<String> {
    keys.iter().map(|key| (*key).to_owned()).collect()
}

/// Checks how existing readers resume after a backup is restored.
fn restore(mut server: Server, back_up: impl FnOnce(&mut Server, &Path)) {
    let backup = tempfile::tempdir().unwrap();
    put(&server.client(), "a");
    let (_, at_backup) = server.client().changes("", &[]).snapshot();
    back_up(&mut server, backup.path());
    put(&server.client(), "b");
    put(&server.client(), "c");
    let (_, after_backup) = server.client().changes("", &[]).snapshot();
    let (at_backup, after_backup) = (at_backup.id.unwrap(), after_backup.id.unwrap());
    server.kill();

    support::copy_folder(backup.path(), &server.data_dir());
    server.restart();
    let client = server.client();
    // Reuse the lost sequence numbers, then pass them.
    put(&client, "d");
    put(&client, "e");
    assert_eq!(resumed(&client, &after_backup), (true, named(&["a", "d", "e"])));
    put(&client, "f");
    assert_eq!(resumed(&client, &after_backup), (true, named(&["a", "d", "e", "f"])));
    assert_eq!(resumed(&client, &at_backup), (false, named(&["d", "e", "f"])), "it has all that the backup has");
}

#[test]
fn restore_invalidates_later_positions() {
    restore(Server::start(Setup::new("n0", "au")), |server, backup| {
        server.stop();
        support::copy_folder(&server.data_dir(), backup);
        server.restart();
    });
}

#[test]
fn disk_snapshot_restore_invalidates_later_positions() {
    restore(Server::start(Setup::new("n0", "au")), |server, backup| {
        server.while_suspended(|| support::copy_folder(&server.data_dir(), backup));
    });
}

#[test]
fn readers_resume_across_restarts() {
    let mut server = Server::start(Setup::new("n0", "au"));
    put(&server.client(), "a");
    let (_, first) = server.client().changes("", &[]).snapshot();
    let first = first.id.unwrap();
    for _ in 0..2 {
        server.stop();
        server.restart();
    }
    assert_eq!(resumed(&server.client(), &first), (false, named(&[])));
    put(&server.client(), "b");
    server.kill();
    server.restart();
    let client = server.client();
    put(&client, "c");
    let (changes, _) = client.changes("", &[]).snapshot();
    for (at, event) in changes.iter().enumerate() {
        let rest = keys(&changes[at + 1..]);
        assert_eq!(resumed(&client, event.id.as_ref().unwrap()), (false, rest), "{event:?}");
    }
}

#[test]
fn positions_of_other_servers_and_of_earlier_versions_start_over() {
    let one = Server::start(Setup::new("n0", "au"));
    let other = Server::start(Setup::new("n1", "au"));
    for server in [&one, &other] {
        put(&server.client(), "a");
        put(&server.client(), "b");
    }
    let (_, end) = one.client().changes("", &[]).snapshot();
    assert_eq!(resumed(&other.client(), &end.id.unwrap()), (true, named(&["a", "b"])));
    // Older positions identify the server but not the run.
    let id = one.client().get("/api/cluster/status").json()["id"].as_str().unwrap().to_owned();
    assert_eq!(resumed(&one.client(), &format!("{id}-1")), (true, named(&["a", "b"])));
}

pub(crate) fn live(client: &Client, address: &str) -> BufReader<TcpStream> {
    let mut stream = client.connect().unwrap();
    stream.write_all((client.head("GET", address, &[]) + "\r\n").as_bytes()).unwrap();
    BufReader::new(stream)
}

pub(crate) fn line_of(stream: &mut BufReader<TcpStream>, wanted: &[&str]) -> Option<String> {
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).unwrap() == 0 {
            return None;
        }
        if wanted.contains(&line.trim()) {
            return Some(line.trim().to_owned());
        }
    }
}

fn address_of_live(page: &str) -> String {
    let (_, rest) = page.split_once("data-live=\"").expect("the page says where it hears of changes");
    rest.split('"').next().unwrap().replace("&#38;", "&").replace("&amp;", "&")
}

#[test]
fn pages_refresh_after_a_restart() {
    let mut server = Server::start(Setup::new("n0", "au"));
    put(&server.client(), "a");
    let address = address_of_live(&server.client().get("/documents/global/things").expect(200).text());
    // The SSE comment comes last.
    assert_eq!(line_of(&mut live(&server.client(), &address), &["event: page", ":"]).as_deref(), Some(":"));
    server.stop();
    server.restart();
    let told = line_of(&mut live(&server.client(), &address), &["event: page", ":"]);
    assert_eq!(told.as_deref(), Some("event: page"));
}

#[test]
fn streamed_list_is_complete() {
    let server = Server::start(Setup::new("n0", "au"));
    let client = server.client();
    let value =
        |index: usize| json!({"text": "x".repeat(if index.is_multiple_of(3) { 400_000 } else { 40 }), "n": index});
    for index in 0..60 {
        client.put(&format!("/api/documents/mixed/{index:02}"), &value(index)).expect(201);
    }
    let first = client.get("/api/documents/mixed?limit=1000").expect(200).json();
    assert!(first["next"].is_string(), "a page ends at 4 MB");
    let found = cluster::documents(&client, "mixed");
    assert_eq!(found.len(), 60);
    assert!(found.into_values().enumerate().all(|(index, found)| found == value(index)));
    let names = client.get("/api/documents/mixed?values=false").expect(200).json();
    assert_eq!((names["data"].as_array().unwrap().len(), &names["next"]), (60, &Value::Null));
}

#[test]
fn admin_token_rotation_needs_no_restart_and_ends_old_streams() {
    let server = Server::start(Setup::new("n0", "au"));
    let old = server.client();
    let mut feed = old.changes("", &[]);
    feed.snapshot();
    fs::write(server.data_dir().join("admin.token"), "another-token\n").unwrap();
    assert!(feed.all(|event| event.name != "heartbeat"), "the feed goes on");
    old.get("/api/cluster/status").expect(401);
    server.client().get("/api/cluster/status").expect(200);
    // An empty file must not lock out the admin.
    fs::write(server.data_dir().join("admin.token"), "").unwrap();
    old.with_token(Some("another-token")).get("/api/cluster/status").expect(200);
}
