//! New servers, replacements, and disks that are restored twice.

use serde_json::json;
use steps::history::{
    EDITS, HOT, TIMEOUT, churn, knot, settled_unplaced, setups, start, wait_until_all_hold, wait_until_trimmed,
    while_partitioned,
};
use support::Server;
use support::cluster::wait_until_equal;

fn add(server: &Server, by: i64) {
    let increment = json!({"pointer": "/credit", "by": by});
    server.client().patch(HOT, "application/vnd.knot.increment+json", &increment).expect(200);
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
