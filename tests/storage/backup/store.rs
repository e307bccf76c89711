//! Lost commits, `knot store`, and backups that leave the machine.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use steps::backup::{JsonCli, TIMEOUT};
use support::cluster::{self, documents, status};
use support::{Server, Setup, wait_for};

use super::{ANN, files};

const GLOBAL: &str = "/api/documents/orders";
const ZONE: &str = "/api/zones/au/documents/orders";

/// Three runs, and so three segments. The second edits `edited`, deletes `deleted` and creates `second`.
fn write_three_runs(server: &mut Server, collections: &[&str], between_runs: impl Fn(&Server)) {
    let runs = [&["kept", "edited", "deleted"][..], &["edited", "second"], &["third"]];
    for (run, keys) in runs.into_iter().enumerate() {
        if run > 0 {
            server.restart();
        }
        for collection in collections {
            for key in keys {
                assert!(server.client().put(&format!("{collection}/{key}"), &json!({"run": run})).status < 300);
            }
            if run == 1 {
                assert!(server.client().delete(&format!("{collection}/deleted")).status < 300);
            }
        }
        between_runs(server);
        assert!(server.stop().success());
    }
}

fn second_segment(server: &Server) -> [PathBuf; 2] {
    ["data", "keys"].map(|kind| server.data_dir().join(format!("segments/0000000002-0000.{kind}")))
}

fn read(server: &Server, collection: &str) -> [u16; 5] {
    ["kept", "edited", "deleted", "second", "third"]
        .map(|key| server.client().get(&format!("{collection}/{key}")).status)
}

fn contents_of(folder: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    support::files_in(folder).into_iter().map(|path| (path.clone(), fs::read(path).unwrap_or_default())).collect()
}

#[test]
fn peers_heal_lost_commits_and_a_zone_without_peers_reports_them_until_they_are_dismissed() {
    let (cli, mut servers) = (JsonCli::new(), cluster::start(Setup::cluster(&["au", "gb"])));
    let (mut peer, mut server) = (servers.pop().unwrap(), servers.pop().unwrap());
    write_three_runs(&mut server, &[ZONE, GLOBAL], |server| {
        let [own, theirs] = [server, &peer].map(|server| move || documents(&server.client(), "orders"));
        wait_for("the peer has them", TIMEOUT, || (own() == theirs()).then_some(()));
    });
    second_segment(&server).iter().for_each(|path| fs::write(path, "noise").unwrap());
    peer.stop();
    server.spawn();
    wait_for("the server answers", TIMEOUT, || server.client().try_request("GET", "/livez", &[], None).ok());
    server.client().get("/readyz").expect_error(503, "lost commits");
    assert_eq!(read(&server, GLOBAL), [503, 503, 503, 404, 200]);

    let schedule = format!("[server.backup]\ndir = {:?}\ninterval = \"4s\"\n", cli.path("backups"));
    peer.configure(|setup| setup.extra.clone_from(&schedule));
    peer.restart();
    server.wait_until_ready();
    wait_for("the peer heals its part", TIMEOUT, || (read(&server, GLOBAL) == [200, 200, 410, 200, 200]).then_some(()));
    assert_eq!(server.client().get(&format!("{GLOBAL}/edited")).json(), json!({"run": 1}));
    wait_for("only the zone's part is left", TIMEOUT, || {
        let list = cli.ok(&server, "cluster damaged list");
        let entries = list["data"].as_array().unwrap();
        entries.iter().all(|it| it["state"] == "lost").then(|| assert!(list.to_string().contains("lost_commits")))
    });
    server.stop();
    server.configure(|setup| setup.extra.clone_from(&schedule));
    server.restart();
    assert_eq!(read(&server, ZONE), [503, 503, 503, 404, 200]);
    cli.fails(&server, "status", 1, "damaged documents");
    cli.fails(&server, "backup create b", 1, "are missing");
    wait_for("the scheduled backup fails", TIMEOUT, || {
        status(&server)["coordinator"].to_string().contains("lacks damaged documents").then_some(())
    });
    cli.ok(&server, "cluster damaged dismiss --all --yes");
    wait_for("the rest is served", TIMEOUT, || (read(&server, ZONE) == [200, 200, 200, 404, 200]).then_some(()));
    wait_for("the cluster is healthy", TIMEOUT, || cli.run(&server, "status").status.success().then_some(()));
}

#[test]
fn a_lost_segment_is_counted_salvaged_and_given_up_alone() {
    let (cli, mut server) = (JsonCli::new(), Server::start(Setup::new("n1", "au")));
    let data = server.data_dir().display().to_string();
    cli.fails(&server, &format!("store check {data}"), 1, "in use");
    write_three_runs(&mut server, &[ZONE], |_| ());
    assert_eq!(cli.ok(&server, &format!("store check {data}"))["doubtful"], 0);
    second_segment(&server).iter().for_each(|path| fs::remove_file(path).unwrap());

    let before = contents_of(&server.data_dir().join("segments"));
    let survey = |line: &str| {
        let output = cli.run(&server, &format!("store {line}"));
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    let found = survey(&format!("check {data}/segments"));
    let names = found["doubtful_names"].as_array().unwrap().iter().filter(|name| name.to_string().contains("orders"));
    assert!(names.count() == 3 && found["more_may_be_lost"] == true && found["lost"] == 0, "{found}");
    assert_eq!(survey(&format!("salvage {data} --backup b")), found);
    cli.fails(&server, "backup verify b", 1, "are missing");
    survey(&format!("salvage {data} --export e --skip-doubtful"));
    let third = json!({"zone": "au", "collection": "orders", "key": "third", "value": {"run": 2}});
    assert_eq!(serde_json::from_slice::<Value>(&fs::read(cli.path("e")).unwrap()).unwrap(), third);
    cli.fails(&server, &format!("store salvage {data} --export e"), 2, "exists");
    assert!(contents_of(&server.data_dir().join("segments")) == before);

    let mut new = Server::prepare(Setup::new("n2", "au"));
    cli.ok(&new, "backup restore b --new-cluster");
    new.restart();
    assert_eq!(read(&new, ZONE), [200, 200, 200, 404, 200]);

    let (kept, doubtful) = (found["intact"].as_u64().unwrap(), found["doubtful"].as_u64().unwrap());
    cli.fails(&server, "server --check", 1, &format!("a start keeps {} documents", kept + doubtful));
    cli.fails(&server, "server --check", 1, &format!("{doubtful} are doubtful"));
    fs::write(server.data_dir().join("accept-data-loss"), "").unwrap();
    server.restart();
    assert_eq!(read(&server, ZONE), [200, 200, 200, 404, 200]);
}

#[test]
fn an_operator_sees_the_garbage_and_compacts_it() {
    let (cli, server) = (JsonCli::new(), Server::start(Setup::new("n1", "au")));
    (0..20).for_each(|n| drop(server.client().put(ANN, &json!({"n": n}))));
    let before = status(&server)["store"].take();
    assert!(before["garbage_bytes"].as_u64() > Some(1_000) && before["sync_max_ms"].as_f64() > Some(0.0), "{before}");
    let after = cli.ok(&server, "store compact");
    assert!(after["compactions"] == 1 && after["garbage_bytes"].as_u64() < before["garbage_bytes"].as_u64(), "{after}");
    let metrics = server.client().get("/metrics").text();
    for line in [
        "knot_store_compactions_total 1\n",
        "knot_store_sync_duration_seconds_bucket{le=\"+Inf\"} ",
        "knot_build_info{",
    ] {
        assert!(metrics.contains(line), "{line} is not in {metrics}");
    }
}

#[test]
fn a_backup_counts_once_its_command_has_taken_it() {
    let (cli, mut setup) = (JsonCli::new(), Setup::new("n1", "au"));
    let (dir, remote) = (cli.path("backups"), cli.path("remote"));
    let command = format!("cat > {}/\"$BACKUP_NAME\"", remote.display());
    setup.extra = format!("[server.backup]\ndir = {dir:?}\ninterval = \"4s\"\ncommand = {command:?}\n");
    let server = Server::start(setup);
    server.client().put(ANN, &json!({"name": "Ann"})).expect(201);
    let task = || status(&server)["coordinator"]["tasks"][0].take();
    let has_failed = |failed: bool| Some(task()).filter(|task| task["last"]["failed"] == failed);
    assert!(wait_for("the backup fails", TIMEOUT, || has_failed(true))["last_success"].is_null());
    cli.fails(&server, "status", 1, "has not left this machine: the command failed");
    fs::create_dir(&remote).unwrap();
    // The first backup may be older than the document.
    wait_for("two backups succeed", TIMEOUT, || has_failed(false).filter(|_| files(&remote).len() > 1));
    assert!(!server.client().get("/metrics").text().contains("knot_last_backup_timestamp_seconds 0\n"));
    fs::rename(&remote, cli.path("moved")).unwrap();
    assert!(wait_for("a later one fails", TIMEOUT, || has_failed(true))["last_success"].is_string());

    let taken = files(&cli.path("moved")).into_iter().max().unwrap();
    let mut new = Server::prepare(Setup::new("n2", "au"));
    cli.ok(&new, &format!("backup restore - --new-cluster < {}", taken.display()));
    new.restart();
    new.client().get(ANN).expect(200);
}

#[test]
fn a_command_that_reads_only_a_part_has_not_taken_the_backup() {
    let (cli, mut setup) = (JsonCli::new(), Setup::new("n1", "au"));
    let command = "sleep 1; dd bs=1 count=10";
    setup.extra = format!("[server.backup]\ndir = {:?}\ncommand = {command:?}\n", cli.path("backups"));
    let server = Server::start(setup);
    let last = || Some(status(&server)["coordinator"]["tasks"][0]["last"].take()).filter(|last| !last.is_null());
    let last = wait_for("the command has run", TIMEOUT, last);
    assert!(last["failed"] == true && last.to_string().contains("has not read the whole backup"), "{last}");
}
