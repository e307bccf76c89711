//! New servers, replacements, and disks that are restored twice.

use super::*;

fn run_on_folder(server: &Server, arguments: &[&str]) {
    let output = support::cli::knot(arguments).env("KNOT_CONFIG", server.config()).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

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
    joiner.restart();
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
fn an_isolated_replacement_without_peers_purges_nothing_and_says_why() {
    let mut servers = start(setups());
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup").display().to_string();
    servers[0].client().delete(GONE).expect(200);
    run_on_folder(&servers[0], &["backup", "create", &backup]);
    servers[0].client().put(GONE, &json!({"again": true})).expect(201);
    wait_until_equal(&servers, TIMEOUT);
    servers.iter_mut().for_each(|server| assert!(server.stop().success()));

    let mut setup = servers[2].setup.clone();
    setup.cluster.as_mut().unwrap().peers.clear();
    servers[2] = Server::prepare(setup);
    run_on_folder(&servers[2], &["backup", "restore", &backup, "--same-cluster"]);
    servers[2].restart();
    wait_until("trimming is overdue", || trimming(&servers[2])["overdue"] == true);
    let (code, text) = knot(&servers[2], &format!("backup create {backup}.2"));
    assert!(code == 1 && text.contains("had not synced"), "{text}");
    assert_eq!(trimming(&servers[2])["joining"]["unmet_peers"], json!([]));
    let (code, text) = knot(&servers[2], "status");
    assert_eq!(code, 1);
    assert_has(&text, "list a running server in `peers`");
    servers[2].client().get(GONE).expect(410);

    servers[..2].iter_mut().for_each(Server::restart);
    wait_until_all_hold(&servers, &json!({"hot": {"n": 0}, "gone": {"again": true}}));
    wait_until("the replacement has joined", || trimming(&servers[2])["joining"].is_null());
}

#[test]
fn a_disk_that_is_restored_twice_replays_once() {
    let mut servers = start(setups());
    assert!(servers[2].stop().success());
    while_partitioned(&mut servers[2], |server| add(server, 5));
    let copy = tempfile::tempdir().unwrap();
    replace_folder(copy.path(), &servers[2].data_dir());
    assert_eq!(knot(&servers[0], "cluster force-leave n2 --force").0, 0);
    add(&servers[0], 100);
    churn(&servers[0]);
    wait_until_trimmed(&servers[..2]);
    servers[2].restart();
    wait_until_all_hold(&servers, &json!({"hot": {"n": EDITS, "credit": 105}}));
    add(&servers[0], -5);

    servers[2].kill();
    replace_folder(&servers[2].data_dir(), copy.path());
    servers[2].restart();
    wait_until_equal(&servers, TIMEOUT);
    assert!(settled_unplaced(&servers[2]).iter().all(|row| row["document"] != "global/things/hot"));
    wait_until_all_hold(&servers, &json!({"hot": {"n": EDITS, "credit": 100}}));
}
