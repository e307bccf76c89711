//! New servers, replacements, and disks that are restored twice.

use serde_json::json;
use steps::history::{
    EDITS, HOT, TIMEOUT, churn, knot, settled_unplaced, setups, start, wait_until, wait_until_all_hold,
    wait_until_trimmed, while_partitioned,
};
use support::Server;
use support::accounts::{create_administrator, log_in};
use support::cluster::wait_until_equal;

fn add(server: &Server, by: i64) {
    let increment = json!({"pointer": "/credit", "by": by});
    server.client().patch(HOT, "application/vnd.knot.increment+json", &increment).expect(200);
}

#[test]
fn a_joiner_is_ready_only_once_it_serves_the_documents_and_users_of_its_peers() {
    let mut setups = setups();
    let mut joiner = Server::prepare(setups.remove(2));
    let servers = start(setups);
    let lines: String = (0..3_000).map(|id| format!("{{\"id\": \"{id}\"}}\n")).collect();
    let headers = [("content-type", "application/x-ndjson")];
    servers[0].client().request("POST", "/api/documents/many?key=id", &headers, Some(lines.as_bytes())).expect(200);
    create_administrator(&servers[0].client(), "ann");
    let session = log_in(&servers[0].client(), "ann");
    wait_until_equal(&servers, TIMEOUT);

    // A server is also ready while no seed has answered for 2 s, as on a busy machine. The engine's test
    // `the_first_sync_ends_once_the_newcomer_holds_what_its_peers_hold` covers that phase on the virtual clock.
    joiner.spawn();
    let documents = || support::cluster::scopes(&joiner.client())?["global"]["documents"].as_u64();
    wait_until("the joiner has more than its own records", || documents() > Some(20));
    joiner.wait_until_ready();

    let ann = joiner.client().with_token(session.token());
    for id in (0..3_000).step_by(100) {
        ann.get(&format!("/api/documents/many/{id}")).expect(200);
    }
}

#[test]
fn an_empty_server_that_has_met_no_peer_gives_no_backup() {
    let server = Server::start(setups().remove(2));
    let folder = tempfile::tempdir().unwrap();
    let (code, text) = knot(&server, &format!("backup create {}", folder.path().join("nightly").display()));
    assert!(code == 1 && text.contains("had not synced"), "{text}");
}

#[test]
fn a_disk_that_is_restored_twice_replays_once() {
    let mut servers = start(setups());
    assert!(servers[2].stop().success());
    while_partitioned(&mut servers[2], |server| add(server, 5));
    let copy = tempfile::tempdir().unwrap();
    support::copy_folder(&servers[2].data_dir(), copy.path());
    assert_eq!(knot(&servers[0], "cluster force-leave n2 --force").0, 0);
    add(&servers[0], 100);
    churn(&servers[0]);
    wait_until_trimmed(&servers[..2]);
    servers[2].restart();
    wait_until_all_hold(&servers, &json!({"hot": {"n": EDITS, "credit": 105}}));
    add(&servers[0], -5);

    servers[2].kill();
    support::copy_folder(copy.path(), &servers[2].data_dir());
    servers[2].restart();
    wait_until_equal(&servers, TIMEOUT);
    assert!(settled_unplaced(&servers[2]).iter().all(|row| row["document"] != "global/things/hot"));
    wait_until_all_hold(&servers, &json!({"hot": {"n": EDITS, "credit": 100}}));
}
