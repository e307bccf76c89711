//! A server adopts a base while it streams a list for a request with a causal token.

use std::io::{self, BufReader, Write as _};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use knot_engine::Write;
use serde_json::{Value, json};
use steps::history::{EDITS, HOT};
use support::accounts::{create_user, log_in};
use support::client::read_reply;
use support::{Client, Reply};

use super::clock::Clock;
use super::disk::FillableStorage;
use super::server::{JOIN_TIME_MAX, Server, cluster, member_settings};

const SETTINGS: &str = "history = '1s'";
const LIST: &str = "/api/documents/things";
const HEADER: &str = "knot-causal";
const MERGE_PATCH: &str = "application/merge-patch+json";
/// These documents precede `HOT` in the list, and each fills a chunk.
const FILLERS: usize = 56;
const FILLER_BYTES: usize = 64 << 10;
const REPLAYS_WITHIN: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(50);

#[test]
fn a_streamed_list_never_lacks_the_write_of_its_token() {
    let clock = Clock::new();
    let [staying, away] = cluster(&clock, [SETTINGS; 2]);
    create_documents_and_reader(&staying.client());
    clock.advance(JOIN_TIME_MAX);

    let away_folder = clock.run(away.stop());
    force_leave_and_trim(&clock, &staying.client());
    let staying_folder = clock.run(staying.stop());

    // The force-left server takes a late edit, and begins to stream a list that ends with its document.
    let storage = Arc::new(FillableStorage::open(away_folder.path()));
    let mut away_settings = member_settings("n1", &[], SETTINGS);
    // At this rate, a user gets five chunks a second.
    away_settings.user_limits.requests_per_second = 1;
    let away = clock.run(Server::start_on(storage.clone(), away_folder, away_settings));
    clock.advance(JOIN_TIME_MAX);
    let admin = away.client();
    let written = admin.patch(HOT, MERGE_PATCH, &json!({"own": true})).expect(200);
    let token = written.header(HEADER).unwrap();
    let reader = begin_list(&log_in(&admin, "ann"), token);

    // It adopts the base of its returning peer, and its full disk then refuses the replay.
    storage.fill_with(sets_late_edit_aside);
    let staying_settings = member_settings("n0", std::slice::from_ref(&away), SETTINGS);
    let _staying = clock.run(Server::start_in(staying_folder, staying_settings));
    clock.advance_until("the server adopts the base", TIMEOUT, || storage.is_full());
    assert!(!reader.is_finished(), "the list is still being streamed");

    clock.advance_until("the list ends", TIMEOUT, || reader.is_finished());
    let hot = reader.join().unwrap().map(|reply| last_value(&reply));
    assert_eq!(hot.map_err(|error| error.kind()), Err(io::ErrorKind::UnexpectedEof));

    // Once the disk has room, the server replays the edit, and a retry shows it.
    storage.set_full(false);
    clock.advance(REPLAYS_WITHIN);
    let token = token.to_owned();
    let retry = thread::spawn(move || admin.request("GET", LIST, &[(HEADER, &token)], None));
    clock.advance_until("the retry ends", TIMEOUT, || retry.is_finished());
    assert_eq!(last_value(&retry.join().unwrap().expect(200)), json!({"n": EDITS, "own": true}));
}

/// The server paces only a user without a permission for all documents, so the reader gets a grant.
fn create_documents_and_reader(admin: &Client) {
    admin.put(HOT, &json!({"n": 0})).expect(201);
    for index in 0..FILLERS {
        admin.put(&format!("{LIST}/a{index}"), &json!({"text": "x".repeat(FILLER_BYTES)})).expect(201);
    }

    let grant = json!({"collection": "things", "prefix": "", "access": "read"});
    let role = admin.post("/api/roles", &json!({"name": "reader", "permissions": [], "grants": [grant]})).expect(201);
    create_user(admin, "ann", &[role.json()["role_id"].as_str().unwrap()]);
}

fn force_leave_and_trim(clock: &Clock, admin: &Client) {
    let request = json!({"name": "n1", "force": true}).to_string();
    admin.request("DELETE", "/api/cluster", &[], Some(request.as_bytes())).expect(200);
    for n in 1..=EDITS {
        admin.patch(HOT, MERGE_PATCH, &json!({"n": n})).expect(200);
    }

    let is_trimmed = || admin.get(&format!("{HOT}/history?limit=1")).json()["start"].as_u64() > Some(5);
    clock.advance_until("the history is trimmed", TIMEOUT, is_trimmed);
}

/// Returns once the response has begun. The thread reads the rest.
fn begin_list(client: &Client, token: &str) -> JoinHandle<io::Result<Reply>> {
    let mut stream = client.connect().unwrap();
    stream.write_all((client.head("GET", LIST, &[(HEADER, token)]) + "\r\n").as_bytes()).unwrap();
    stream.peek(&mut [0]).unwrap();
    thread::spawn(move || read_reply(&mut BufReader::new(stream), "GET"))
}

/// The server stores this entry in one commit with the base.
fn sets_late_edit_aside(write: &Write) -> bool {
    let names_hot = |entry: &[u8]| entry.windows(3).any(|bytes| bytes == b"hot");
    write.key.starts_with(b"unplaced/") && write.value.as_deref().is_some_and(names_hot)
}

fn last_value(list: &Reply) -> Value {
    list.json()["data"][FILLERS]["value"].take()
}
