//! Servers that return after a trim, and releases that hold trimming back.

use serde_json::{Value, json};
use steps::history::{
    EDITS, GONE, HOT, TIMEOUT, churn, cluster_with_unplaced_edits, history, knot, merge, merged, metric, page,
    settled_unplaced, setups, start, trimming, wait_until, wait_until_all_hold, wait_until_purged, wait_until_trimmed,
    while_partitioned, write_own,
};
use support::accounts::{PASSWORD, create_administrator, log_in};
use support::cluster::{documents, wait_until_equal};
use support::output::assert_has;
use support::releases::{self, Commit, Release};
use support::{Server, wait_for};

/// Waits until trimming is overdue because of n2, checks that nothing was dropped, and returns n2's entry.
fn wait_until_held_back(server: &Server) -> Value {
    let mut status =
        wait_for("trimming is overdue", TIMEOUT, || Some(trimming(server)).filter(|status| status["overdue"] == true));
    let names: Vec<&Value> = status["held_back_by"].as_array().unwrap().iter().map(|row| &row["name"]).collect();
    assert_eq!(names, ["n2"]);
    assert_eq!(history(server, "")["start"], 0);
    server.client().get(GONE).expect(410);
    assert!(metric(server, "knot_history_held_back_seconds") >= 10);
    let (code, text) = knot(server, "status");
    assert_eq!(code, 1);
    assert_has(&text, "trimming is held back by n2");
    status["held_back_by"][0].take()
}

#[test]
fn a_stopped_server_holds_trimming_back_until_it_returns_with_its_writes() {
    let mut servers = start(setups());
    assert!(servers[2].stop().success());
    churn(&servers[0]);
    let awaited = wait_until_held_back(&servers[0]);
    assert_eq!(metric(&servers[0], r#"knot_history_held_back_by{server="n2",state="stopped"}"#), 1);
    create_administrator(&servers[0].client(), "ann");
    assert_has(&page(&log_in(&servers[0].client(), "ann"), "/cluster-info"), awaited["remedy"].as_str().unwrap());
    while_partitioned(&mut servers[2], write_own);
    servers[2].restart();
    wait_until_all_hold(&servers, &merged());
    // The late edit builds on the first version, which stays while that edit is among the latest 100.
    (1..=EDITS).for_each(|n| merge(&servers[0], HOT, &json!({"n": n})));
    wait_until_trimmed(&servers);
    assert_eq!(trimming(&servers[0])["overdue"], false);
}

#[test]
fn an_old_server_holds_trimming_back_until_it_is_upgraded() {
    releases::with_each(..Commit::C51b150e7, "trimming beside a release that blocks it", hold_trimming_back);
}

fn hold_trimming_back(old: &Release) {
    let mut setups = setups();
    let new = setups[2].clone();
    setups[2].binary = Some(old.binary.clone());
    // 4524b05 lacks these settings. 4847fd2 keeps them, or its own retention would be what holds trimming back.
    if old.commit == Commit::C4524b05 {
        setups[2].variables.retain(|(name, _)| !name.contains("HISTORY"));
    }
    let mut servers = start(setups);
    churn(&servers[2]);
    assert_has(wait_until_held_back(&servers[0])["remedy"].as_str().unwrap(), "upgrade n2");
    assert!(servers[2].stop().success());
    servers[2].setup = new;
    servers[2].restart();
    wait_until_trimmed(&servers);
    wait_until_all_hold(&servers, &json!({"hot": {"n": EDITS}}));
}

#[test]
fn a_restored_server_repeats_its_writes_and_revives_nothing() {
    let mut servers = start(setups());
    create_administrator(&servers[2].client(), "ann");
    let ann = log_in(&servers[2].client(), "ann");
    let session = documents(&ann, "knot.sessions").pop_first().unwrap().0;
    let backup = tempfile::tempdir().unwrap();
    assert!(servers[2].stop().success());
    support::copy_folder(&servers[2].data_dir(), backup.path());
    servers[2].restart();
    ann.post("/api/auth/logout", &json!({})).expect(200);
    churn(&servers[0]);
    wait_until_trimmed(&servers);
    servers.iter().for_each(|server| wait_until_purged(server, &format!("/api/documents/knot.sessions/{session}")));

    servers[2].kill();
    support::copy_folder(backup.path(), &servers[2].data_dir());
    while_partitioned(&mut servers[2], write_own);
    servers[2].restart();
    wait_until_all_hold(&servers, &merged());
    for server in &servers {
        server.client().with_token(ann.token()).get("/api/users").expect(401);
        // The backup cannot tell whether the cluster saw its latest writes before it purged their documents.
        let unplaced = settled_unplaced(server);
        assert!(unplaced.iter().all(|row| row["reason"] == "deleted"), "{unplaced:?}");
    }
}

#[test]
fn applying_an_unplaced_edit_needs_the_right_and_deletes_no_later_write() {
    let servers = cluster_with_unplaced_edits();
    let (server, client) = (&servers[2], servers[2].client());
    merge(server, HOT, &json!({"later": true}));
    let rows = settled_unplaced(server);
    let number = |reason: &str| &rows.iter().find(|row| row["reason"] == reason).unwrap()["number"];

    // Managing the cluster is not enough to edit documents.
    let role = client.post("/api/roles", &json!({"name": "Ops", "permissions": [1000]})).expect(201).json();
    client
        .post("/api/users", &json!({"username": "ann", "password": PASSWORD, "roles": [role["role_id"]]}))
        .expect(201);
    let operator = log_in(&server.client(), "ann");
    operator.post(&format!("/api/cluster/unplaced/{}/apply", number("conflict")), &json!({})).expect(403);
    let refused = operator.post("/api/cluster/unplaced/apply", &json!({})).expect(200).json();
    assert_eq!([&refused["resolved"], &refused["skipped"]], [0, 2]);
    assert_eq!(refused["errors"][0]["error"], "permission denied");

    let apply = format!("cluster unplaced apply {}", number("deleted"));
    assert_has(&knot(server, &apply).1, "global/things/gone");
    assert_eq!(knot(server, &apply).0, 5);
    let delete = client.post(&format!("/api/cluster/unplaced/{}/apply", number("conflict")), &json!({}));
    delete.expect_error(409, "edited after this delete was listed");

    wait_until_all_hold(&servers, &json!({"hot": {"n": EDITS, "later": true}, "gone": {"a": 1, "b": 2}}));
    assert_eq!(trimming(server)["unplaced"], 1);
    assert_eq!(client.get("/api/audit-logs?event=unplaced.apply").json()["count"], 1);
}

#[test]
fn an_unplaced_edit_of_a_large_document_is_applied() {
    let mut servers = start(setups());
    assert!(servers[2].stop().success());
    let mut large = json!({"a": 1});
    while_partitioned(&mut servers[2], |server| {
        for name in ["x", "y", "z"] {
            large[name] = name.repeat(500_000).into();
            merge(server, &format!("{GONE}?ttl=1h"), &json!({name: large[name]}));
        }
    });
    assert_eq!(knot(&servers[0], "cluster force-leave n2 --force").0, 0);
    churn(&servers[0]);
    wait_until_trimmed(&servers[..2]);
    servers[2].restart();
    wait_until("the edit is listed", || settled_unplaced(&servers[2]).len() == 1);
    assert_eq!(knot(&servers[2], "cluster unplaced apply --all"), (0, "1 applied\n".to_owned()));
    wait_until("the cluster holds the document", || servers[0].client().get(GONE).json() == large);
    let left_s: u64 = servers[0].client().get(GONE).header("knot-expires-in").unwrap().parse().unwrap();
    assert_eq!(left_s.div_ceil(600), 6);
}

fn run_on_folder(server: &Server, arguments: &[&str]) {
    let output = support::cli::knot(arguments).env("KNOT_CONFIG", server.config()).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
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
