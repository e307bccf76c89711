//! Upgrades and downgrades. Tests that run an earlier release are skipped unless `KNOT_OLD_BINARY` names it.

mod mixed;

use std::process::{Command, Output};

use serde_json::{Value, json};
use support::accounts::{create_administrator, wait_for_login};
use support::cluster::{self, SPREAD_TIMEOUT, wait_until_alive, wait_until_equal, wait_until_reads};
use support::releases::{self, Commit, Release};
use support::{START_TIMEOUT, Server, Setup, wait_for};

pub(crate) const MERGE: &str = "application/merge-patch+json";
pub(crate) const INCREMENT: &str = "application/vnd.knot.increment+json";

pub(crate) fn create_leaf_token(server: &Server) -> String {
    let wanted = json!({"name": "leaf", "scopes": ["leaf"]}).to_string();
    let reply = wait_for_login(&server.client(), "ann", SPREAD_TIMEOUT)
        .request("POST", "/api/tokens", &[], Some(wanted.as_bytes()))
        .expect(201);
    reply.json()["token"].as_str().unwrap().to_owned()
}

pub(crate) fn leaf_setup(origin: &Setup, token: &str, collections: &[&str]) -> Setup {
    let url = origin.url();
    let extra = format!("\n[server.origin]\nserver = '{url}'\ntoken = '{token}'\ncollections = {collections:?}\n");
    Setup { extra, ..Setup::new("leaf", "leaf") }
}

/// Also asserts that the cluster has refused none of the leaf's changes.
pub(crate) fn wait_until_synced(leaf: &Server) {
    let status = wait_for("the leaf is synced", START_TIMEOUT, || {
        Some(leaf.client().get("/api/leaf").json()).filter(|status| status["synced"] == true)
    });
    assert_eq!(status["refused"], 0, "{}", leaf.client().get("/api/leaf/refused").text());
}

#[track_caller]
pub(crate) fn assert_nothing_is_quarantined(server: &Server) {
    let status = server.client().get("/api/cluster/status").expect(200).json();
    assert_eq!(status["quarantined"], json!([]), "on {}", server.setup.name);
}

/// Writes as a user, so that new servers record an editor.
fn write(server: &Server, by: &str) {
    let client = wait_for_login(&server.client(), "ann", SPREAD_TIMEOUT);
    let path = |key: &str| format!("/api/documents/things/{by}-{key}");
    client
        .put(&path("map"), &json!({"name": by, "tags": ["a", "b"], "nested": {"list": [{"n": 1}, 2.5, null]}}))
        .expect(201);
    client.put(&path("list"), &json!({"hosts": ["h1", "h2"]})).expect(201);
    client.put(&path("list"), &json!({"hosts": ["h1", "h3", "h4"]})).expect(200);
    client.patch(&path("map"), MERGE, &json!({"name": null, "city": "Perth"})).expect(200);
    client.patch(&path("count"), INCREMENT, &json!({"pointer": "/visits", "by": 3})).expect(201);
    client.put(&path("gone"), &json!({"a": 1})).expect(201);
    client.delete(&path("gone")).expect(200);
    client.put(&format!("/api/zones/{}/documents/local/{by}", server.setup.zone), &json!({"by": by})).expect(201);
}

fn check<'a>(servers: impl IntoIterator<Item = &'a Server> + Clone, by: &str) {
    let path = |key: &str| format!("/api/documents/things/{by}-{key}");
    let expected: [(&str, Value); 3] = [
        ("map", json!({"city": "Perth", "tags": ["a", "b"], "nested": {"list": [{"n": 1}, 2.5, null]}})),
        ("list", json!({"hosts": ["h1", "h3", "h4"]})),
        ("count", json!({"visits": 3})),
    ];
    for (key, value) in expected {
        wait_until_reads(servers.clone(), &path(key), &value);
    }
    cluster::wait_until_answers(servers, &path("gone"), 410);
}

#[test]
fn a_cluster_is_upgraded_one_server_after_another() {
    releases::with_each(.., "a rolling upgrade", upgrade_one_after_another);
}

fn upgrade_one_after_another(old: &Release) {
    let mut setups = Setup::cluster(&["au", "au", "gb"]);
    setups.iter_mut().for_each(|setup| setup.binary = Some(old.binary.clone()));
    let mut servers = cluster::start(setups);
    create_administrator(&servers[0].client(), "ann");
    write(&servers[0], "before");
    for index in 0..servers.len() {
        assert!(servers[index].stop().success());
        servers[index].setup.binary = None;
        servers[index].restart();
        wait_until_alive(&servers);
        for (at, server) in servers.iter().enumerate() {
            write(server, &format!("step{index}-{at}"));
        }
        for at in 0..servers.len() {
            check(&servers, &format!("step{index}-{at}"));
        }
        wait_until_equal(&servers, SPREAD_TIMEOUT);
    }
    check(&servers, "before");
}

#[test]
fn old_data_survives_upgrade_and_downgrade() {
    releases::with_each(..Commit::C51b150e7, "an upgrade and a downgrade", upgrade_and_downgrade);
}

#[test]
fn releases_of_format_4_take_turns_on_one_folder() {
    releases::with_each(Commit::C51b150e7.., "an upgrade and a rollback without a conversion", |old| {
        let mut server = Server::start(Setup { binary: Some(old.binary.clone()), ..Setup::new("one", "au") });
        create_administrator(&server.client(), "ann");
        let turns = [("old", None), ("new", Some(old.binary.clone())), ("back", None)];
        for (done, (by, next)) in turns.iter().enumerate() {
            write(&server, by);
            server.kill();
            server.setup.binary.clone_from(next);
            server.restart();
            turns[..=done].iter().for_each(|(by, _)| check([&server], by));
        }
        assert_nothing_is_quarantined(&server);
    });
}

fn upgrade_and_downgrade(old: &Release) {
    let mut setup = Setup::new("one", "au");
    setup.binary = Some(old.binary.clone());
    let mut server = Server::start(setup);
    create_administrator(&server.client(), "ann");
    write(&server, "old");
    server.kill();
    server.setup.binary = None;
    server.restart();
    check([&server], "old");
    write(&server, "new");
    wait_for_conversion(&server);
    assert!(String::from_utf8_lossy(&downgrade(&server, old).stderr).contains("in use by another knot server"));
    write(&server, "converted");
    server.kill();
    server.setup.binary = Some(old.binary.clone());
    server.spawn();
    assert!(!server.wait_for_exit().success());
    assert!(server.log().contains("the data has format 4"), "{}", server.log());
    let output = downgrade(&server, old);
    assert!(output.status.success(), "{output:?}");
    server.restart();
    check([&server], "old");
    check([&server], "new");
    check([&server], "converted");
    write(&server, "back");
    assert!(server.stop().success());
    server.setup.binary = None;
    server.restart();
    check([&server], "back");
}

fn downgrade(server: &Server, to: &Release) -> Output {
    let mut command = Command::new(support::knot());
    command.args(["downgrade", "--config"]).arg(server.config());
    if to.commit == Commit::C4847fd2 {
        command.args(["--format", "3"]);
    }
    command.output().expect("knot runs")
}

pub(crate) fn wait_for_conversion(server: &Server) {
    wait_for("the conversion", START_TIMEOUT, || server.log().contains("converted the data to format 4").then_some(()));
}

/// The fixture comes from a killed server of the last format 2 release.
#[test]
fn format_2_is_served_before_and_after_its_conversion() {
    let mut server = Server::prepare(Setup::new("one", "au"));
    let files: [(&str, &[u8]); 2] = [
        ("knot.redb", include_bytes!("../server/node/fixtures/format-2.redb.lz4")),
        ("knot.journal", include_bytes!("../server/node/fixtures/format-2.journal.lz4")),
    ];
    for (name, packed) in files {
        std::fs::write(server.data_dir().join(name), lz4_flex::decompress_size_prepended(packed).unwrap()).unwrap();
    }
    for n in [799, 800] {
        server.restart();
        let client = server.client();
        let get = |key: &str| client.get(&format!("/api/documents/things/{key}"));
        assert_eq!(get("busy").json(), json!({"n": n}));
        assert_eq!(get("map").json(), json!({"tags": ["a", "b"], "city": "Perth"}));
        assert_eq!(get("late").json(), json!({"only": "in the journal"}));
        get("gone").expect(410);
        get("busy/history").expect(200);
        client.put("/api/documents/things/busy", &json!({"n": n + 1})).expect(200);
        wait_for_conversion(&server);
        server.kill();
    }
}
