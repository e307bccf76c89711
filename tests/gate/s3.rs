//! Backups in S3, with Garage as the store.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use serde_json::json;
use steps::backup::{JsonCli, TIMEOUT};
use steps::operate::Shell;
use support::daemon::Daemon;
use support::{Server, Setup, free_port, wait_for};

const KEY_ID: &str = "GK0123456789abcdef01234567";
const SECRET_KEY: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// A store of one node, with the bucket `backups`.
struct Garage {
    process: Option<Daemon>,
    folder: tempfile::TempDir,
    port: u16,
}

impl Garage {
    fn start() -> Option<Self> {
        if !Shell::new().has("garage") {
            return None;
        }

        let mut garage = Self { process: None, folder: tempfile::tempdir().unwrap(), port: free_port() };
        let rpc = format!("127.0.0.1:{}", free_port());
        let config = format!(
            "metadata_dir = 'meta'\ndata_dir = 'data'\ndb_engine = 'sqlite'\nreplication_factor = 1\n\
             rpc_bind_addr = '{rpc}'\nrpc_public_addr = '{rpc}'\nrpc_secret = '{SECRET_KEY}'\n\
             [s3_api]\ns3_region = 'garage'\napi_bind_addr = '127.0.0.1:{}'\n",
            garage.port
        );
        fs::write(garage.folder.path().join("garage.toml"), config).unwrap();
        garage.resume();

        let node = garage.run("node id --quiet").unwrap();
        for line in [
            &format!("layout assign --zone test --capacity 1G {node:.16}"),
            "layout apply --version 1",
            "bucket create backups",
            &format!("key import --yes {KEY_ID} {SECRET_KEY}"),
            &format!("bucket allow --read --write backups --key {KEY_ID}"),
        ] {
            assert!(garage.run(line).is_some(), "{line}");
        }
        Some(garage)
    }

    fn resume(&mut self) {
        self.process = Some(Daemon::spawn(&mut self.command("server")));
        wait_for("Garage runs", TIMEOUT, || self.run("status"));
    }

    fn run(&self, line: &str) -> Option<String> {
        let output = self.command(line).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("garage");
        command.args(["--config", "garage.toml"]).args(line.split(' ')).current_dir(self.folder.path());
        command
    }

    /// A server that can reach the store, with `more` lines before that section's own.
    fn setup(&self, zone: &str, more: &str) -> Setup {
        let extra = format!(
            "{more}\nendpoint = 'http://127.0.0.1:{}'\nregion = 'garage'\n\
             access_key_id = '{KEY_ID}'\nsecret_access_key = '{SECRET_KEY}'\n",
            self.port
        );
        Setup { extra, ..Setup::new("n1", zone) }
    }
}

fn listed(server: &Server) -> Vec<String> {
    let list = JsonCli::new().ok(server, "backup list s3://backups/knot");
    list["data"].as_array().unwrap().iter().map(|object| object["url"].as_str().unwrap().to_owned()).collect()
}

fn has_failed_task(server: &Server) -> bool {
    let status = JsonCli::new().ok(server, "cluster status");
    status["findings"].as_array().unwrap().iter().any(|finding| finding["kind"] == "task_failing")
}

#[test]
fn scheduled_backups_are_uploaded_pruned_and_restored() {
    let Some(mut garage) = Garage::start() else { return };
    let cli = JsonCli::new();
    let schedule = "[server.backup]\ninterval = '2s'\nkeep = 2\n[server.backup.s3]\nurl = 's3://backups/knot'";
    let mut server = Server::start(garage.setup("au", schedule));
    server.client().put("/api/documents/users/ann", &json!({"city": "Perth"})).expect(201);

    // Pruning must leave this one, and that of another zone.
    let foreign =
        ["by%hand+1", "knot-00000000-gb-20200101T000000Z.backup"].map(|name| format!("s3://backups/knot/{name}"));
    for url in &foreign {
        cli.ok(&server, &format!("backup create {url}"));
    }
    let scheduled =
        |server: &Server| listed(server).into_iter().filter(|url| !foreign.contains(url)).collect::<Vec<_>>();
    let first = wait_for("a backup", TIMEOUT, || scheduled(&server).pop());
    // Otherwise the two sides of a partition could overwrite each other's backups.
    let id = cli.ok(&server, "cluster status")["id"].take();
    assert!(first.ends_with(&format!("Z.{:.8}.backup", id.as_str().unwrap())), "{first}");
    wait_for("it is pruned", TIMEOUT, || {
        let names = scheduled(&server);
        (names.len() == 2 && !names.contains(&first)).then_some(())
    });
    assert!(foreign.iter().all(|url| listed(&server).contains(url)));

    garage.process = None;
    wait_for("the failed upload is a finding", TIMEOUT, || has_failed_task(&server).then_some(()));
    server.client().put("/api/documents/users/ann", &json!({"city": "Hobart"})).expect(200);
    garage.resume();
    wait_for("the finding ends", TIMEOUT, || (!has_failed_task(&server)).then_some(()));
    let before = scheduled(&server).pop();
    wait_for("a later backup", TIMEOUT, || (scheduled(&server).pop() > before).then_some(()));
    wait_for("no copy stays behind", TIMEOUT, || {
        support::files_in(&server.data_dir().join("uploads")).is_empty().then_some(())
    });
    server.stop();

    let mut new = Server::prepare(garage.setup("au", "[server.backup.s3]"));
    cli.fails(&new, "backup restore s3://backups/knot/ --new-cluster", 2, "several clusters or zones");
    cli.fails(&new, "backup restore s3://backups/knot --new-cluster", 1, "end with /");
    cli.ok(&new, "backup restore s3://backups/knot/ --from-zone au --new-cluster");
    new.restart();
    assert_eq!(new.client().get("/api/documents/users/ann").expect(200).json(), json!({"city": "Hobart"}));
}

#[test]
fn new_data_never_displaces_the_backups_of_other_data() {
    let Some(garage) = Garage::start() else { return };
    let schedule = "[server.backup]\ninterval = '1s'\nkeep = 1\n[server.backup.s3]\nurl = 's3://backups/knot'";
    let standalone = || garage.setup("au", schedule);
    let clustered = || Setup { extra: standalone().extra, ..Setup::cluster(&["au"]).remove(0) };

    // The two standalone servers have one cluster id, and so have the two clusters.
    let mut saved = Vec::new();
    for setup in [standalone(), standalone(), clustered(), clustered()] {
        let mut server = Server::start(setup);
        server.client().put("/api/documents/users/ann", &json!({})).expect(201);
        let own = wait_for("a backup", TIMEOUT, || listed(&server).into_iter().find(|url| !saved.contains(url)));
        wait_for("it is pruned", TIMEOUT, || (!listed(&server).contains(&own)).then_some(()));
        server.stop();

        let now = listed(&server);
        assert!(saved.iter().all(|url| now.contains(url)), "{saved:?} {now:?}");
        saved = now;
    }

    // Each server has a series of its own, so a restore must be told which one to take.
    let new = Server::prepare(garage.setup("au", "[server.backup.s3]"));
    let series: BTreeSet<&str> = saved.iter().map(|url| url.split('-').nth(1).unwrap()).collect();
    assert_eq!(series.len(), 4, "{saved:?}");
    JsonCli::new().fails(&new, "backup restore s3://backups/knot/ --new-cluster", 2, "several clusters or zones");
}

#[test]
fn a_new_folder_gets_the_backup_of_the_present_interval() {
    let Some(garage) = Garage::start() else { return };
    let local = "[server.backup]\ndir = 'backups'\ninterval = '365d'\n[server.backup.s3]";
    let mut server = Server::start(garage.setup("au", local));
    wait_for("a local backup", TIMEOUT, || server.log().find("wrote "));

    server.stop();
    server.configure(|setup| setup.extra += "url = 's3://backups/knot'\n");
    server.restart();
    wait_for("its upload", TIMEOUT, || listed(&server).pop());
}

#[test]
fn a_backup_by_hand_is_encrypted_like_the_scheduled_ones() {
    let Some(garage) = Garage::start() else { return };
    let passphrase = garage.folder.path().join("passphrase");
    fs::write(&passphrase, "a long secret").unwrap();
    let schedule =
        format!("[server.backup]\npassphrase_file = {passphrase:?}\n[server.backup.s3]\nurl = 's3://backups/knot'");
    let server = Server::start(garage.setup("au", &schedule));
    assert_eq!(JsonCli::new().ok(&server, "backup create s3://backups/knot/by-hand")["encrypted"], true);
}

#[test]
fn an_odd_key_of_another_program_hides_no_scheduled_backup() {
    let Some(garage) = Garage::start().filter(|_| Shell::new().has("curl")) else { return };
    let server = Server::start(garage.setup("au", "[server.backup.s3]\nurl = 's3://backups/knot'"));
    let scheduled = wait_for("a backup", TIMEOUT, || listed(&server).pop());

    let mut curl = Command::new("curl");
    curl.args([
        "--fail",
        "--noproxy",
        "*",
        "--aws-sigv4",
        "aws:amz:garage:s3",
        "--user",
        &format!("{KEY_ID}:{SECRET_KEY}"),
    ]);
    curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--request", "PUT", "--data", "x"]);
    let output = curl.arg(format!("http://127.0.0.1:{}/backups/knot//x", garage.port)).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    assert_eq!(listed(&server), [scheduled]);
    JsonCli::new().ok(&server, "backup verify s3://backups/knot/");
}

#[test]
fn a_large_backup_travels_in_parts() {
    const DOCUMENTS: u8 = 20;
    let Some(garage) = Garage::start() else { return };
    let cli = JsonCli::new();
    let server = Server::start(garage.setup("au", "[server.backup.s3]"));
    for number in 0..DOCUMENTS {
        let mut noise = vec![0; 450_000];
        blake3::Hasher::new().update(&[number]).finalize_xof().fill(&mut noise);
        let value = json!({"noise": data_encoding::BASE64.encode(&noise)});
        server.client().put(&format!("/api/documents/large/{number}"), &value).expect(201);
    }

    let saved = cli.ok(&server, "backup create s3://backups/knot/large");
    assert!(saved["bytes"].as_u64().unwrap() > 8 << 20, "{saved}");
    assert_eq!(cli.ok(&server, "backup verify s3://backups/knot/large"), saved);

    let mut denied = garage.setup("au", "[server.backup.s3]");
    denied.extra = denied.extra.replace(SECRET_KEY, "wrong");
    cli.fails(&Server::prepare(denied), "backup list s3://backups/knot", 1, "403");
    cli.fails(&Server::prepare(Setup::new("n2", "au")), "backup list s3://backups/knot", 2, "no credentials");
}
