//! Backups, restores, the state file and the coordinator.

mod store;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use knot_server::storage::{JournaledStorage, Storage, StorageError, Table, Write, for_each_row};
use serde_json::{Value, json};
use steps::backup::{JsonCli, TIMEOUT};
use support::accounts::{ADMINISTRATOR, PASSWORD, log_in, standalone_with_client, try_log_in};
use support::cluster::{self, documents, status, wait_until_alive, wait_until_equal, wait_until_reads};
use support::{Client, Server, Setup, wait_for};

const ANN: &str = "/api/documents/users/ann";

fn create_user(client: &Client, name: &str, role: &str) -> Client {
    client.post("/api/users", &json!({"username": name, "password": PASSWORD, "roles": [role]})).expect(201);
    log_in(client, name)
}

fn create_admin(client: &Client, name: &str) -> Client {
    create_user(client, name, ADMINISTRATOR)
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "backup")).collect()
}

#[test]
fn a_backup_under_load_shows_one_instant() {
    const KEYS: u64 = 50;
    let (cli, (server, client)) = (JsonCli::new(), standalone_with_client("one"));
    let ballast = json!({"text": "compressible ".repeat(8_000)});
    (0..40).for_each(|key| drop(client.put(&format!("/api/documents/ballast/{key}"), &ballast).expect(201)));
    let (acknowledged, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    let before = std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in (0..20_000).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                assert!(client.put(&format!("/api/documents/ring/{}", n % KEYS), &json!({"n": n})).status < 300);
                acknowledged.store(n, Ordering::SeqCst);
            }
        });
        let before =
            wait_for("writes run", TIMEOUT, || Some(acknowledged.load(Ordering::SeqCst)).filter(|n| *n > KEYS));
        fs::write(cli.path("b"), cli.run(&server, "backup create -").stdout).unwrap();
        is_done.store(true, Ordering::SeqCst);
        before
    });
    assert!(cli.ok(&server, "backup verify - < b")["bytes"].as_u64().unwrap() < 2_000_000);
    let mut copy = Server::prepare(Setup::new("copy", "au"));
    cli.ok(&copy, "backup restore - --new-cluster < b");
    copy.restart();
    let mut ring: Vec<u64> =
        documents(&copy.client(), "ring").values().map(|value| value["n"].as_u64().unwrap()).collect();
    ring.sort_unstable();
    assert!(ring.iter().copied().eq(ring[0]..ring[0] + KEYS) && ring[0] + KEYS > before, "{ring:?}");
    assert_eq!(documents(&copy.client(), "ballast").len(), 40);
    assert_ne!(status(&copy)["cluster"], status(&server)["cluster"]);
}

#[test]
fn bad_files_and_passphrases_restore_nothing() {
    let (cli, (mut server, client)) = (JsonCli::new(), standalone_with_client("one"));
    client.put(ANN, &json!({"name": "Ann"})).expect(201);
    for (name, text) in [("unix", "open sesame\n"), ("windows", "\u{feff}open sesame\r\n"), ("wrong", "open barley")] {
        fs::write(cli.path(name), text).unwrap();
    }
    cli.fails(&server, "backup create unix", 2, "not a backup");
    cli.ok(&server, "backup create plain");
    let saved = cli.ok(&server, "backup create sealed --passphrase-file unix");
    assert_eq!(saved["bytes"], fs::metadata(cli.path("sealed")).unwrap().len());
    assert_eq!(fs::metadata(cli.path("plain")).unwrap().permissions().mode() & 0o777, 0o600);
    let is_legible = |name| String::from_utf8_lossy(&fs::read(cli.path(name)).unwrap()).contains("cluster_name");
    assert!(is_legible("plain") && !is_legible("sealed"));
    client.delete(ANN).expect(200);
    let (good, empty) = (fs::read(cli.path("plain")).unwrap(), Server::prepare(Setup::new("new", "au")));
    let mut flipped = good.clone();
    flipped[good.len() - 150] ^= 1;
    let (short, long) = (good[..good.len() - 1].to_vec(), [&good[..], b"\n"].concat());
    for (bytes, words) in [(flipped, "damaged"), (short, "incomplete"), (long, "damaged"), (Vec::new(), "not a knot")] {
        fs::write(cli.path("bad"), bytes).unwrap();
        cli.fails(&empty, "backup verify bad", 1, words);
        cli.fails(&empty, "backup restore bad --new-cluster", 1, words);
        cli.fails(&server, "backup restore bad --all", 1, words);
    }
    client.get(ANN).expect(410);
    server.stop();
    cli.fails(&server, "backup create plain", 3, "cannot reach");
    assert_eq!(fs::read(cli.path("plain")).unwrap(), good);
    cli.fails(&server, "backup verify sealed", 1, "--passphrase-file");
    cli.fails(&server, "backup verify sealed --passphrase-file wrong", 1, "wrong passphrase");
    cli.fails(&server, "backup verify plain --passphrase-file unix", 1, "not encrypted");
    cli.fails(&server, "backup restore plain --new-cluster", 1, "unused folder");
    // As after a restore that was killed.
    fs::write(empty.data_dir().join("restore-unfinished"), "").unwrap();
    cli.fails(&empty, "server --check", 1, "a restore was interrupted");
    fs::write(cli.path("bad"), &good[..good.len() - 1]).unwrap();
    assert!(!cli.run(&empty, "backup restore bad --new-cluster").status.success());
    cli.fails(&empty, "server --check", 1, "a restore was interrupted");
    cli.ok(&empty, "backup restore sealed --new-cluster --passphrase-file windows");
}

#[test]
fn a_damaged_document_is_named_and_the_rest_is_saved() {
    let (cli, (mut server, client)) = (JsonCli::new(), standalone_with_client("one"));
    client.put(ANN, &json!({"name": "doomed"})).expect(201);
    client.put("/api/documents/users/bob", &json!({"name": "Bob"})).expect(201);
    server.stop();
    let store = JournaledStorage::open(&server.data_dir()).unwrap();
    let lose = |key, value: bytes::Bytes| match String::from_utf8_lossy(&value).contains("doomed") {
        true => store.commit(&[&[Write { table: Table::Changes, key, value: None }]]),
        false => Ok(()),
    };
    for_each_row::<StorageError>(&store, (Table::Changes, "".into(), "".into()), lose).unwrap();
    store.close().unwrap();
    drop(store);
    server.restart();
    for line in ["backup create b", "backup verify b", "state get"] {
        cli.fails(&server, line, 1, "global/users/ann");
    }
    assert_eq!(cli.ok(&server, "backup restore b --collection users")["writes"], 1);
}

#[test]
fn a_document_or_collection_returns_and_nothing_else_changes() {
    let (cli, (server, client)) = (JsonCli::new(), standalone_with_client("one"));
    let paths = [ANN, "/api/documents/users/b/c", "/api/zones/au/documents/users/ann", "/api/documents/other/ann"];
    let write = |n: u64| paths.iter().for_each(|path| assert!(client.put(path, &json!({"n": n})).status < 300));
    let read = || paths.map(|path| client.get(path).json()["n"].as_u64().unwrap_or(0));
    write(1);
    cli.ok(&server, "backup create b");
    write(2);
    client.delete(ANN).expect(200);
    client.put("/api/documents/users/later", &json!({})).expect(201);
    for (selection, expected) in [
        ("--all --dry-run", [0, 2, 2, 2]),
        ("--document users/ann", [1, 2, 2, 2]),
        ("--collection users", [1, 1, 2, 2]),
        ("--collection users --zone au", [1, 1, 1, 2]),
        ("--all", [1, 1, 1, 1]),
    ] {
        cli.ok(&server, &format!("backup restore b {selection}"));
        assert_eq!(read(), expected, "{selection}");
    }
    client.get("/api/documents/users/later").expect(200);
    assert_eq!(cli.ok(&server, "backup restore b --all")["changed"], 0);
    cli.fails(&server, "backup restore b --document users/later", 5, "has no global/users/later");
}

#[test]
fn a_restore_of_all_brings_back_the_settings_of_collections() {
    let (cli, (server, client), path) = (JsonCli::new(), standalone_with_client("one"), "/api/collections/leases");
    client.put(path, &json!({"ttl": "5h", "indexes": ["owner"]})).expect(200);
    cli.ok(&server, "backup create b");
    client.put(path, &json!({})).expect(200);
    for changed in [1, 0] {
        assert_eq!(cli.ok(&server, "backup restore b --all")["changed"], changed);
    }
    assert!(client.get(path).text().contains("owner"));
    client.put("/api/documents/leases/a", &json!({})).expect(201);
    assert!(client.get("/api/documents/leases/a").header("knot-expires-in").is_some());
}

#[test]
fn a_dry_run_and_a_restore_count_the_repair_of_a_lost_document() {
    let (cli, (mut server, client)) = (JsonCli::new(), standalone_with_client("one"));
    client.put(ANN, &json!({"name": "Ann"})).expect(201);
    cli.ok(&server, "backup create b");
    client.put(ANN, &json!({"name": "doomed"})).expect(200);
    assert!(server.stop().success());
    support::erase(&server.data_dir(), "doomed");
    server.restart();
    fs::write(cli.path("ann.json"), r#"{"key": "ann", "value": {"name": "Anne"}}"#).unwrap();
    let predict =
        || Some(cli.run(&server, "doc import ann.json --collection users --dry-run")).filter(|it| it.status.success());
    let counts: Value = serde_json::from_slice(&wait_for("the loss is final", TIMEOUT, predict).stdout).unwrap();
    assert_eq!(counts["changed"], 1);
    assert_eq!(cli.ok(&server, "backup restore b --document users/ann")["changed"], 1);
    assert_eq!(client.get(ANN).json(), json!({"name": "Ann"}));
}

#[test]
fn lost_settings_refuse_writes_without_a_ttl_until_they_are_restored() {
    let (cli, (mut server, client), path) = (JsonCli::new(), standalone_with_client("one"), "/api/collections/leases");
    client.put(path, &json!({"ttl": "5h", "indexes": ["owner"]})).expect(200);
    cli.ok(&server, "backup create b");
    client.put(path, &json!({"ttl": "5h", "indexes": ["doomed"]})).expect(200);
    assert!(server.stop().success());
    support::erase(&server.data_dir(), "doomed");
    server.restart();
    client.get(path).expect(503);
    assert!(client.put("/api/documents/leases/a", &json!({})).expect(503).text().contains("settings"));
    client.put("/api/documents/leases/b?ttl=1h", &json!({})).expect(503);
    client.put(ANN, &json!({})).expect(201);

    wait_for("the loss is final", TIMEOUT, || {
        cli.run(&server, "backup restore b --all").status.success().then_some(())
    });
    let public_form =
        json!({"documents": [{"collection": "knot.collections", "key": "leases", "value": {"ttl": "7h"}}]});
    assert!(client.post("/api/restore", &public_form).json()["failed"][0].is_string());
    assert_eq!(client.get(path).json()["indexes"], json!(["owner"]));
    client.put("/api/documents/leases/a", &json!({})).expect(201);
    assert!(client.get("/api/documents/leases/a").header("knot-expires-in").is_some());
}

#[test]
fn trimmed_and_long_histories_are_restored() {
    let (cli, mut setup) = (JsonCli::new(), Setup::new("one", "au"));
    setup.variables.push(("KNOT_COLLECTION_HISTORY", "users=1s".to_owned()));
    let server = Server::start(setup);
    let paths = [ANN, "/api/documents/long/one"];
    let add = |server: &Server, path| {
        let by_one = json!({"pointer": "/n", "by": 1});
        assert!(server.client().patch(path, "application/vnd.knot.increment+json", &by_one).status < 300);
    };
    paths.iter().cycle().take(600).for_each(|path| add(&server, path));
    wait_for("history is trimmed", TIMEOUT, || (status(&server)["history"]["trimmed_changes"] != 0).then_some(()));
    let expected = json!({"users": {"ann": {"n": 300}}, "long": {"one": {"n": 300}}});
    assert_eq!(cli.ok(&server, "state get")["documents"], expected);
    cli.ok(&server, "backup create b");
    let mut copy = Server::prepare(Setup::new("copy", "au"));
    cli.ok(&copy, "backup restore b --new-cluster");
    copy.restart();
    for path in paths {
        assert_eq!(copy.client().get(path).etag(), server.client().get(path).etag());
        add(&copy, path);
        assert_eq!(copy.client().get(path).json(), json!({"n": 301}));
    }
}

#[test]
fn a_cluster_returns_with_its_zones_and_stays_separate() {
    let (cli, mut old) = (JsonCli::new(), cluster::start(Setup::cluster(&["au", "gb"])));
    let local = |server: &Server| format!("/api/zones/{}/documents/local/one", server.setup.zone);
    create_admin(&old[0].client(), "ann");
    for server in &old {
        let value = json!({"zone": server.setup.zone});
        server.client().put(&local(server), &value).expect(201);
        server.client().put(ANN, &value);
        wait_until_equal(&old, TIMEOUT);
        cli.ok(server, &format!("backup create {}", server.setup.zone));
    }
    let etag = old[0].client().get(ANN).etag();
    old[0].client().put(ANN, &json!({"later": true})).expect(200);

    let mut new: Vec<Server> = Setup::cluster(&["au", "gb", "au"]).into_iter().map(Server::prepare).collect();
    cli.fails(&new[0], "backup restore au --new-cluster", 2, "would merge");
    let old_address = old[0].setup.cluster.clone().unwrap().address;
    for server in &mut new {
        server.configure(|setup| {
            setup.extra = "name = \"restored\"\n".to_owned();
            setup.cluster.as_mut().unwrap().peers.push(old_address.clone());
        });
    }
    cli.fails(&new[0], "backup restore gb --new-cluster", 1, "zone gb");
    cli.ok(&new[0], "backup restore au --new-cluster");
    cli.ok(&new[1], "backup restore gb --new-cluster");
    new.iter_mut().rev().for_each(Server::restart);
    wait_until_alive(&new);
    wait_until_equal(&new, TIMEOUT);
    for server in &new {
        assert_eq!(server.client().get(&local(server)).json(), json!({"zone": server.setup.zone}));
        assert_eq!(server.client().get(ANN).etag(), etag);
    }
    try_log_in(&new[1].client(), "ann").expect(200);

    // Even the old name and key do not merge the data.
    new.truncate(1);
    new[0].stop();
    new[0].configure(|setup| setup.extra.clear());
    new[0].restart();
    let id = status(&old[0])["cluster"].as_str().unwrap().to_owned();
    wait_for("the old cluster is refused", TIMEOUT, || new[0].log().contains(&id).then_some(()));
    assert_eq!(new[0].client().get(ANN).etag(), etag);

    old[1] = Server::prepare(old[1].setup.clone());
    cli.ok(&old[1], "backup restore gb --same-cluster");
    old[1].restart();
    wait_until_equal(&old, TIMEOUT);
    wait_until_reads(&old, ANN, &json!({"later": true}));
    old[1].client().get(&local(&old[1])).expect(200);
}

#[test]
fn a_newer_backup_of_another_zone_does_not_undo_the_restore() {
    const PURGED: &str = "/api/documents/jobs/one";
    const LOCAL: &str = "/api/zones/gb/documents/local/one";
    let (cli, mut setups) = (JsonCli::new(), Setup::cluster(&["au", "gb"]));
    setups.iter_mut().for_each(|setup| setup.variables.push(("KNOT_COLLECTION_HISTORY", "jobs=1s".to_owned())));
    let old = cluster::start(setups);
    let good = json!({"good": true});
    for path in [ANN, PURGED, LOCAL] {
        old[1].client().put(path, &good).expect(201);
    }
    wait_until_equal(&old, TIMEOUT);
    cli.ok(&old[0], "backup create au");
    old[1].client().put(ANN, &json!({"good": false})).expect(200);
    old[1].client().delete(PURGED).expect(200);
    wait_for("the deleted document is purged", TIMEOUT, || (old[1].client().get(PURGED).status == 404).then_some(()));
    cli.ok(&old[1], "backup create gb");

    let prepare = |setup| Server::prepare(Setup { extra: "name = \"restored\"\n".to_owned(), ..setup });
    let mut new: Vec<Server> = Setup::cluster(&["au", "gb"]).into_iter().map(prepare).collect();
    cli.warns(&new[0], "backup restore au --new-cluster", "(gb); restore their own backups with --zone-only");
    cli.fails(&new[1], "backup restore gb --same-cluster --zone-only", 2, "--zone-only");
    assert_eq!(cli.ok(&new[1], "backup restore gb --new-cluster --zone-only")["documents"], 1);
    new.iter_mut().rev().for_each(Server::spawn);
    new.iter_mut().for_each(Server::wait_until_ready);
    wait_until_alive(&new);
    wait_until_equal(&new, TIMEOUT);
    wait_until_reads(&new, ANN, &good);
    wait_until_reads(&new, PURGED, &good);
    wait_until_reads(&new[1..], LOCAL, &good);
}

#[test]
fn zones_that_are_not_covered_are_named() {
    let (cli, mut setups) = (JsonCli::new(), Setup::cluster(&["au", "gb"]));
    let schedule = format!("[server.backup]\ndir = {:?}\n", cli.path("backups"));
    setups[0].extra.clone_from(&schedule);
    let mut servers = cluster::start(setups);
    let uncovered = |server: &Server| status(server)["coordinator"]["zones_without_backup"].take();
    for server in &servers {
        wait_for("gb has no backup", TIMEOUT, || (uncovered(server) == json!(["gb"])).then_some(()));
        cli.fails(server, "status", 1, "zone gb has no scheduled backup");
        assert!(server.client().get("/metrics").text().contains("\nknot_zones_without_backup 1\n"));
    }
    cli.ok(&servers[0], "backup create b");
    for line in ["state get --out state", "state set < state", "backup restore b --all"] {
        cli.warns(&servers[0], line, "other zones (gb)");
    }
    let replacement = Server::prepare(servers[0].setup.clone());
    let restored = cli.warns(&replacement, "backup restore b --same-cluster", "other zones (gb)");
    assert_eq!(restored["other_zones"], json!(["gb"]));

    servers[1].stop();
    servers[1].configure(|setup| setup.extra = schedule);
    servers[1].restart();
    wait_for("both zones back up", TIMEOUT, || (files(&cli.path("backups")).len() == 2).then_some(()));
    wait_for("the cluster is healthy", TIMEOUT, || cli.run(&servers[0], "status").status.success().then_some(()));
}

#[test]
fn a_new_cluster_does_not_inherit_task_runs_or_server_records() {
    let cli = JsonCli::new();
    let schedule = |name: &str| format!("[server.backup]\ndir = {:?}\n", cli.path(name));
    let mut setups = Setup::cluster(&["au", "au"]);
    setups[0].extra = schedule("old");
    let old = cluster::start(setups);
    let count = |server: &Server, collection| documents(&server.client(), collection).len();
    wait_for("the old cluster has backed up", TIMEOUT, || {
        (count(&old[0], "knot.tasks") == 1 && count(&old[0], "knot.servers") == 2).then_some(())
    });
    cli.ok(&old[0], "backup create b");

    let mut new = Server::prepare(Setup::new("new", "au"));
    cli.ok(&new, "backup restore b --new-cluster");
    new.restart();
    assert_eq!([count(&new, "knot.tasks"), count(&new, "knot.servers")], [0, 0]);
    new.stop();
    new.configure(|setup| setup.extra = schedule("new"));
    new.restart();
    wait_for("the new cluster backs up", TIMEOUT, || (files(&cli.path("new")).len() == 1).then_some(()));
}

#[test]
fn a_restored_cluster_opens_its_sealed_certificate() {
    let prepare = |setup| Server::prepare(Setup { tls: Some("use_tls = true\nshared = true".to_owned()), ..setup });
    let authority = |server: &Server| {
        wait_for("the shared certificate is installed", TIMEOUT, || {
            let chain = fs::read_to_string(server.data_dir().join("cert.pem")).ok()?;
            chain.split("BEGIN CERTIFICATE").nth(2).map(str::to_owned)
        })
    };
    let (cli, mut old) = (JsonCli::new(), Setup::cluster(&["au", "au"]).into_iter().map(prepare).collect::<Vec<_>>());
    old.iter_mut().for_each(Server::spawn);
    let issued = wait_for("a backup holds the certificate", TIMEOUT, || {
        let issued = authority(&old[0]);
        let is_saved = issued == authority(&old[1]) && cli.run(&old[0], "backup create b").status.success();
        is_saved.then_some(issued)
    });
    let mut new = prepare(Setup { extra: "name = \"restored\"\n".to_owned(), ..Setup::cluster(&["au"]).remove(0) });
    cli.ok(&new, "backup restore b --new-cluster");
    new.spawn();
    assert_eq!(authority(&new), issued);
}

#[test]
fn a_leaf_refuses_backups() {
    let (origin, client) = standalone_with_client("one");
    let token = create_admin(&client, "ann").post("/api/tokens", &json!({"name": "laptop"})).expect(201).json();
    let extra = format!("[server.origin]\nserver = {:?}\ntoken = {}\n", origin.setup.url(), token["token"]);
    let leaf = Server::start(Setup { extra, ..Setup::new("laptop", "home") });
    for path in ["/api/backup", "/api/restore"] {
        leaf.client().post(path, &json!({"documents": []})).expect_error(409, "a leaf cannot");
    }
}

#[test]
fn a_state_file_replaces_the_state() {
    let (cli, (from, source), (to, target)) =
        (JsonCli::new(), standalone_with_client("one"), standalone_with_client("one"));
    let ann = create_admin(&source, "ann");
    let token = ann.post("/api/tokens", &json!({"name": "ci"})).expect(201).json();
    source.put(ANN, &json!({"name": "Zoë", "big": u64::MAX, "list": [0.1, null], "deleted_at": 1})).expect(201);
    source.put("/api/zones/au/documents/local/one", &json!({})).expect(201);
    let bob = create_admin(&target, "bob");
    target.put("/api/documents/surplus/one", &json!({})).expect(201);
    let before = cli.ok(&to, "state get");
    for (state, words) in [
        (json!({}), "knot_state"),
        (json!({"knot_state": 1, "document": {}}), "unknown field"),
        (json!({"knot_state": 1, "documents": null}), "must be a JSON object"),
        (json!({"knot_state": 1, "documents": {"a": {"good": {}, "bad": 1}}}), "global/a/bad"),
        (json!({"knot_state": 1, "system": {"knot.evicted": {"a": {}}}}), "takes only"),
        (json!({"knot_state": 1, "system": {"knot.users": {"a": {"username": 5}}}}), "`username` must be text"),
        (json!({"knot_state": 1, "system": {"knot.passwords": {"a": {"password": "x"}}}}), "`hash` must be text"),
        (json!({"knot_state": 1, "zones": {"gb": {"a": {"b": {}}}}}), "is in zone au"),
    ] {
        fs::write(cli.path("bad"), state.to_string()).unwrap();
        cli.fails(&to, "state set < bad", 2, words);
    }
    cli.ok(&from, "state get --out state.json");
    assert_eq!(cli.ok(&to, "state set --file state.json --dry-run")["deletes"], 3);
    assert_eq!(cli.ok(&to, "state get"), before);
    cli.ok(&to, "state set < state.json");
    assert_eq!(cli.run(&to, "state get").stdout, fs::read(cli.path("state.json")).unwrap());
    assert_eq!(cli.ok(&to, "state set -f state.json")["writes"], 0);
    let with_token = target.with_token(token["token"].as_str());
    assert_eq!(with_token.get(ANN).json(), source.get(ANN).json());
    try_log_in(&target, "ann").expect(200);
    try_log_in(&target, "bob").expect(401);

    // Users return, but ended sessions and revoked tokens do not.
    fs::write(cli.path("before"), before.to_string()).unwrap();
    cli.ok(&to, "state set < before");
    try_log_in(&target, "bob").expect(200);
    bob.get(ANN).expect(401);
    cli.ok(&to, "state set < state.json");
    with_token.get(ANN).expect(401);
}

#[test]
fn a_state_removes_the_last_administrator_only_when_confirmed() {
    let (cli, (server, client)) = (JsonCli::new(), standalone_with_client("one"));
    create_admin(&client, "ann");
    let good = cli.ok(&server, "state get");
    let id = good["system"]["knot.users"].as_object().unwrap().keys().next().unwrap();
    for (pointer, value) in [
        ("/system".to_owned(), json!({})),
        ("/system/knot.passwords".to_owned(), json!({})),
        (format!("/system/knot.users/{id}/active"), json!(false)),
        (format!("/system/knot.users/{id}/roles"), json!({})),
    ] {
        let mut state = good.clone();
        *state.pointer_mut(&pointer).unwrap() = value;
        state["documents"] = json!({"users": {"ann": {}}});
        fs::write(cli.path("state"), state.to_string()).unwrap();
        cli.warns(&server, "state set --dry-run < state", "no administrator");
        cli.fails(&server, "state set < state", 2, "confirm with --yes");
        assert_eq!(cli.ok(&server, "state get"), good, "{pointer}");
    }
    // A state without `system` leaves the accounts alone.
    fs::write(cli.path("documents"), json!({"knot_state": 1, "documents": {}}).to_string()).unwrap();
    assert!(cli.run(&server, "state set < documents").stderr.is_empty());
    cli.warns(&server, "state set --yes < state", "no administrator");
    client.get(ANN).expect(200);
}

#[test]
fn a_restore_removes_the_last_administrator_only_when_confirmed() {
    let (cli, (server, client)) = (JsonCli::new(), standalone_with_client("one"));
    let created = client.post("/api/users", &json!({"username": "ann", "password": PASSWORD})).expect(201).json();
    cli.ok(&server, "backup create b");
    let ann = format!("/api/users/{}", created["user_id"].as_str().unwrap());
    client.put(&ann, &json!({"roles": [ADMINISTRATOR]})).expect(200);
    let roles = || client.get(&ann).json()["roles"].as_array().unwrap().len();
    for selection in ["--all", "--collection knot.users"] {
        cli.fails(&server, &format!("backup restore b {selection}"), 2, "confirm with --yes");
        assert_eq!(roles(), 1);
    }
    cli.ok(&server, "backup restore b --all --yes");
    assert_eq!(roles(), 0);
}

#[test]
fn lock_outs_and_tokens_that_stay_revoked_are_named() {
    let (cli, (server, client)) = (JsonCli::new(), standalone_with_client("one"));
    let ann = create_admin(&client, "ann");
    cli.ok(&server, "state get --out early");
    create_admin(&client, "bob");
    let token = ann.post("/api/tokens", &json!({"name": "ci"})).expect(201).json();
    cli.ok(&server, "state get --out good");
    cli.ok(&server, "backup create b");
    cli.warns(&server, "state set --dry-run < early", "can no longer log in: bob\n");
    cli.warns(&server, "state set < early", "cannot be undone: \"ci\" of ann\n");
    for line in ["state set --dry-run < good", "state set < good"] {
        assert_eq!(cli.warns(&server, line, "skipped the token \"ci\" of ann")["skipped"], 1);
    }
    assert_eq!(cli.warns(&server, "backup restore b --all", "skipped the token")["skipped"], 1);
    client.with_token(token["token"].as_str()).get("/api/users").expect(401);
    try_log_in(&client, "bob").expect(200);
}

#[test]
fn only_administrators_back_up_and_restore() {
    let (_server, client) = standalone_with_client("one");
    let role = client.post("/api/roles", &json!({"name": "Ops", "permissions": [1000, 1001, 1002]})).expect(201);
    let (ann, operator) =
        (create_admin(&client, "ann"), create_user(&client, "bob", role.json()["role_id"].as_str().unwrap()));
    let token = ann.post("/api/tokens", &json!({"name": "ci", "scopes": ["read"]})).expect(201).json();
    for path in ["/api/backup", "/api/restore"] {
        for (caller, status) in [(&operator, 403), (&client.with_token(token["token"].as_str()), 403), (&ann, 200)] {
            caller.post(path, &json!({"documents": []})).expect(status);
        }
    }
    assert_eq!(client.get("/api/audit-logs?event=backup.create").json()["items"][0]["actor"], "ann");
}

#[test]
fn scheduled_backups_follow_the_coordinator_and_expire() {
    let (cli, mut setups) = (JsonCli::new(), Setup::cluster(&["au", "au", "au"]));
    for setup in &mut setups {
        setup.extra = format!("[server.backup]\ndir = {:?}\ninterval = \"1s\"\nkeep = 2\n", cli.path(&setup.name));
    }
    setups[0].variables.push(("KNOT_COORDINATOR", "false".to_owned()));
    let mut servers = cluster::start(setups);
    let excluded = servers.remove(0);
    servers.sort_by_key(|server| status(server)["id"].to_string());
    let ann = create_admin(&excluded.client(), "ann");
    for server in &mut servers {
        let (name, dir) = (server.setup.name.clone(), cli.path(&server.setup.name));
        wait_for("the lowest id backs up", TIMEOUT, || {
            let shown = &status(&excluded)["coordinator"];
            (shown["server"] == name && shown["tasks"][0]["last"]["server"] == name).then_some(())
        });
        let cookie = format!("knot-loopback={}", ann.token().unwrap());
        let page = ann.with_token(None).request("GET", "/cluster-info", &[("cookie", &cookie)], None).text();
        assert!(page.contains(&format!("<strong>{name}</strong> coordinates")) && page.contains("backup/au"), "{page}");
        let first = files(&dir).into_iter().max().unwrap();
        let foreign = first.with_extension("mine.backup");
        fs::write(&foreign, "").unwrap();
        wait_for("old files expire", TIMEOUT, || (!first.exists() && files(&dir).len() == 3).then_some(()));
        server.stop();
        assert!(foreign.exists());
        cli.ok(server, &format!("backup verify {}", files(&dir).iter().max().unwrap().display()));
    }
    wait_for("no coordinator", TIMEOUT, || status(&excluded)["coordinator"]["server"].is_null().then_some(()));
    cli.fails(&excluded, "status", 1, "task backup/au has no coordinator");
    assert!(!cli.path("n0").exists());
}

#[test]
fn a_failed_backup_shows_in_the_status_and_is_retried() {
    let (cli, mut setup) = (JsonCli::new(), Setup::new("one", "au"));
    let (dir, secret) = (cli.path("backups"), cli.path("secret"));
    setup.extra = format!("[server.backup]\ndir = {dir:?}\ninterval = \"4s\"\npassphrase_file = {secret:?}\n");
    let mut server = Server::start(setup);
    let has_failed =
        |failed: bool| (status(&server)["coordinator"]["tasks"][0]["last"]["failed"] == failed).then_some(());
    wait_for("the backup fails", TIMEOUT, || has_failed(true));
    cli.fails(&server, "status", 1, "cannot read the passphrase");
    assert!(server.client().get("/metrics").text().contains("\nknot_tasks_failing 1\n"));
    fs::write(secret, "open sesame").unwrap();
    wait_for("the backup succeeds", TIMEOUT, || has_failed(false));
    server.stop();
    cli.ok(&server, &format!("backup verify {} --passphrase-file secret", files(&dir)[0].display()));
}
