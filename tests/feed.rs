//! The change feed: positions, memory use and access revocation.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use support::accounts::{create_role, create_user, log_in};
use support::cluster::{self, SPREAD_TIMEOUT};
use support::{Client, Events, Server, Setup, wait_for};

/// 2 s plus slack. Must be below the 15 s heartbeat, which also rechecks access.
const END_TIMEOUT: Duration = Duration::from_secs(6);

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

fn live(client: &Client, address: &str) -> BufReader<TcpStream> {
    let mut stream = client.connect().unwrap();
    stream.write_all((client.head("GET", address, &[]) + "\r\n").as_bytes()).unwrap();
    BufReader::new(stream)
}

fn line_of(stream: &mut BufReader<TcpStream>, wanted: &[&str]) -> Option<String> {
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

/// Waits for the reader's credentials to replicate.
fn at(server: &Server, reader: &Client) -> Client {
    let client = server.client().with_token(reader.token());
    wait_for("the reader is known", SPREAD_TIMEOUT, || (client.get("/api/users/whoami").status == 200).then_some(()));
    client
}

/// Checks that the action ends feeds and page streams on every server.
fn ends(servers: &[Server], reader: &Client, what: &str, deed: impl FnOnce()) {
    let clients: Vec<Client> = servers.iter().map(|server| at(server, reader)).collect();
    let mut feeds: Vec<Events> = clients.iter().map(|client| client.changes("", &[])).collect();
    feeds.iter_mut().for_each(|feed| drop(feed.snapshot()));
    let mut pages: Vec<_> = clients.iter().map(|client| live(client, "/live?watch=documents")).collect();
    pages.iter_mut().for_each(|page| drop(line_of(page, &[":"])));
    deed();
    let begun = Instant::now();
    for feed in feeds {
        // Account changes may still be delivered.
        assert!(feed.into_iter().all(|event| event.name != "heartbeat"), "{what}: the feed goes on");
    }
    for page in &mut pages {
        assert_eq!(line_of(page, &["event: gone", ":"]).as_deref(), Some("event: gone"), "{what}: the page goes on");
    }
    assert!(begun.elapsed() < END_TIMEOUT, "{what}: it took {:?}", begun.elapsed());
}

#[test]
fn open_streams_end_with_the_right_to_read_on_every_server() {
    let servers = cluster::start(Setup::cluster(&["au", "gb"]));
    let machine = servers[0].client();
    let nobody = machine.with_token(None);
    let role = create_role(&machine, "Reader", &[1001, 1003]);
    let reader = |name: &str| (create_user(&machine, name, &[&role]), log_in(&nobody, name));

    let (id, ann) = reader("ann");
    ends(&servers, &ann, "a user is deactivated", || {
        machine.put(&format!("/api/users/{id}"), &json!({"active": false})).expect(200);
    });
    let (id, bob) = reader("bob");
    ends(&servers, &bob, "a user is deleted", || drop(machine.delete(&format!("/api/users/{id}")).expect(200)));
    let (id, cat) = reader("cat");
    ends(&servers, &cat, "a user loses a role", || {
        machine.put(&format!("/api/users/{id}"), &json!({"roles": []})).expect(200);
    });
    let (_, dan) = reader("dan");
    ends(&servers, &dan, "a session ends", || drop(dan.post("/api/auth/logout", &json!({})).expect(200)));
    let (id, eve) = reader("eve");
    ends(&servers, &eve, "a password is changed", || {
        machine.put(&format!("/api/users/{id}"), &json!({"password": "another horse battery"})).expect(200);
    });
    let (_, fay) = reader("fay");
    let make = |body: &Value| {
        let made = fay.post("/api/tokens", body).expect(201).json();
        (format!("/api/tokens/{}", made["token_id"].as_str().unwrap()), nobody.with_token(made["token"].as_str()))
    };
    let (path, program) = make(&json!({"name": "revoked"}));
    ends(&servers, &program, "a token is revoked", || drop(fay.delete(&path).expect(200)));
    let (path, program) = make(&json!({"name": "limited"}));
    ends(&servers, &program, "a token is limited to a collection", || {
        fay.put(&path, &json!({"scopes": ["documents:things"]})).expect(200);
    });
    let (_, program) = make(&json!({"name": "expired", "expires_in_s": 8}));
    ends(&servers, &program, "a token expires", || {
        wait_for("the token expires", SPREAD_TIMEOUT, || {
            (program.get("/api/users/whoami").status == 401).then_some(())
        });
    });
    let (_, gus) = reader("gus");
    ends(&servers, &gus, "a role loses a permission", || {
        machine.put(&format!("/api/roles/{role}"), &json!({"permissions": [1003]})).expect(200);
    });
}

#[test]
fn a_reader_that_loses_one_collection_keeps_the_others() {
    let server = Server::start(Setup::new("n0", "au"));
    let machine = server.client();
    let clerk = create_role(&machine, "Clerk", &[0, 1001]);
    let reader = create_role(&machine, "Reader", &[1001]);
    let id = create_user(&machine, "ann", &[&clerk]);
    let ann = log_in(&machine.with_token(None), "ann");
    let mut feed = ann.changes("", &[]);
    assert!(feed.snapshot().0.iter().any(|event| event.data["collection"] == "knot.users"));
    let mut users = ann.changes("?collection=knot.users", &[]);
    users.snapshot();
    machine.put(&format!("/api/users/{id}"), &json!({"roles": [reader]})).expect(200);
    assert!(users.all(|event| event.name != "heartbeat"), "a feed of what may not be read any more ends");
    ann.get("/api/changes?collection=knot.users").expect_error(403, "permission");
    // A marker document shows the feed's progress.
    let mut rounds = 0..;
    wait_for("the feed leaves out users", END_TIMEOUT, || {
        let name = format!("u{}", rounds.next()?);
        let id = create_user(&machine, &name, &[]);
        put(&machine, &name);
        let shown: Vec<_> = feed.by_ref().take_while(|event| event.data["key"] != name.as_str()).collect();
        shown.iter().all(|event| event.data["key"] != id.as_str()).then_some(())
    });
}

#[test]
fn admin_token_rotation_is_immediate_and_ends_old_streams() {
    let server = Server::start(Setup::new("n0", "au"));
    let old = server.client();
    let mut feed = old.changes("", &[]);
    feed.snapshot();
    fs::write(server.data_dir().join("admin.token"), "another-token\n").unwrap();
    let begun = Instant::now();
    assert!(feed.all(|event| event.name != "heartbeat"), "the feed goes on");
    assert!(begun.elapsed() < END_TIMEOUT, "it took {:?}", begun.elapsed());
    old.get("/api/cluster/status").expect(401);
    server.client().get("/api/cluster/status").expect(200);
    // An empty file must not lock out the admin.
    fs::write(server.data_dir().join("admin.token"), "").unwrap();
    old.with_token(Some("another-token")).get("/api/cluster/status").expect(200);
}
