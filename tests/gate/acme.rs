//! Certificates from ACME, with Pebble as the authority and curl as the client.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use steps::backup::{JsonCli, TIMEOUT};
use steps::operate::Shell;
use support::authority::Authority;
use support::daemon::Daemon;
use support::{Server, Setup, free_port, wait_for};

const NAME: &str = "knot.test";

/// An authority that is not running yet. Its name server resolves every name to 127.0.0.1.
struct Pebble {
    folder: tempfile::TempDir,
    port: u16,
    management_port: u16,
    /// The authority of Pebble's own certificate.
    ca_file: PathBuf,
}

impl Pebble {
    fn new() -> Option<Self> {
        if !["pebble", "curl"].iter().all(|program| Shell::new().has(program)) {
            return None;
        }

        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::new(folder.path(), "authority");
        authority.sign("pebble", "127.0.0.1", |_| {});
        Some(Self { folder, port: free_port(), management_port: free_port(), ca_file: authority.file })
    }

    /// The lines of `[server.tls]` for a server that orders here.
    fn settings(&self) -> String {
        let Self { port, ca_file, .. } = self;
        format!(
            "use_tls = true\nacme = {{ directory = 'https://127.0.0.1:{port}/dir', names = ['{NAME}'], ca_file = {ca_file:?} }}"
        )
    }

    /// Starts the authority, which sends its challenges to `target`. Returns its process and that of its name server.
    fn start(&self, target: &Setup, lifetime: Duration) -> [Daemon; 2] {
        let dns = format!("127.0.0.1:{}", free_port());
        let mut names = Command::new("pebble-challtestsrv");
        names.args(["-defaultIPv6=", "-http01=", "-https01=", "-tlsalpn01=", "-dns01", &dns]);
        let names = Daemon::spawn(names.args(["-management", &format!("127.0.0.1:{}", free_port())]));

        let config = json!({"pebble": {
            "listenAddress": format!("127.0.0.1:{}", self.port),
            "managementListenAddress": format!("127.0.0.1:{}", self.management_port),
            "certificate": "pebble.pem", "privateKey": "pebble.key",
            "httpPort": free_port(), "tlsPort": target.port,
            "certificateValidityPeriod": lifetime.as_secs(),
        }});
        fs::write(self.folder.path().join("config.json"), config.to_string()).unwrap();
        let mut pebble = Command::new("pebble");
        pebble.args(["-config", "config.json", "-dnsserver", &dns]).current_dir(self.folder.path());
        pebble.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_AUTHZREUSE", "0"), ("PEBBLE_WFE_NONCEREJECT", "0")]);
        let pebble = Daemon::spawn(&mut pebble);

        let url = format!("https://127.0.0.1:{}/roots/0", self.management_port);
        wait_for("Pebble has a root", TIMEOUT, || self.curl(&["--cacert", "authority.pem", "-o", "root.pem", &url]));
        [pebble, names]
    }

    /// The serial number of the server's certificate, if a client that trusts only Pebble accepts it.
    fn verified_serial(&self, server: &Server) -> Option<String> {
        self.serial(server, "--no-insecure")
    }

    /// Also accepts an expired certificate, so that a slow machine does not fail a test with short lifetimes.
    fn presented_serial(&self, server: &Server) -> Option<String> {
        self.serial(server, "--insecure")
    }

    fn serial(&self, server: &Server, trust: &str) -> Option<String> {
        let host = format!("{NAME}:{}", server.setup.port);
        let resolve = format!("{host}:127.0.0.1");
        let url = format!("https://{host}/livez");
        let chain = self.curl(&[trust, "--cacert", "root.pem", "--resolve", &resolve, "-w", "%{certs}", &url])?;
        Some(chain.lines().find(|line| line.starts_with("Serial Number")).unwrap().to_owned())
    }

    fn curl(&self, arguments: &[&str]) -> Option<String> {
        let mut curl = Command::new("curl");
        curl.args(["--fail", "--silent", "--noproxy", "*", "--max-time", "30"]).args(arguments);
        let output = curl.current_dir(self.folder.path()).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }
}

fn spawn(setup: Setup, pebble: &Pebble) -> Server {
    let mut server = Server::prepare(Setup { tls: Some(pebble.settings()), ..setup });
    server.setup.variables.push(("NO_PROXY", "127.0.0.1".to_owned()));
    server.spawn();
    server
}

fn status(server: &Server) -> Value {
    let cli = JsonCli::new();
    cli.ok(server, "wait --timeout 60s");
    cli.ok(server, "cluster status")
}

/// The message of the finding that the task has failed.
fn failure(server: &Server) -> Option<String> {
    let status = status(server);
    let finding = status["findings"].as_array()?.iter().find(|finding| finding["kind"] == "task_failing")?;
    Some(finding["message"].as_str()?.to_owned())
}

#[test]
fn another_server_finishes_the_work_of_a_coordinator_that_dies_during_its_order() {
    let Some(pebble) = Pebble::new() else { return };
    let mut servers: Vec<Server> =
        Setup::cluster(&["au", "au", "gb"]).into_iter().map(|setup| spawn(setup, &pebble)).collect();
    servers.sort_by_cached_key(|server| status(server)["id"].to_string());
    let message = wait_for("the missing authority is a finding", TIMEOUT, || failure(&servers[2]));
    assert!(message.contains("acme") && message.contains("refused"), "{message}");

    // The challenges go to the one server that never orders.
    let [authority, _names] = &pebble.start(&servers[2].setup, Duration::from_hours(24));
    let orders = || authority.log().matches("Added order").count();
    wait_for("the first order", TIMEOUT, || (orders() > 0).then_some(()));
    servers[0].kill();

    wait_for("the finding ends", TIMEOUT, || failure(&servers[1]).is_none().then_some(()));
    let serial = wait_for("both present one certificate", TIMEOUT, || {
        pebble
            .verified_serial(&servers[1])
            .filter(|serial| pebble.verified_serial(&servers[2]).as_ref() == Some(serial))
    });
    let placed = orders();

    servers[0].spawn();
    JsonCli::new().ok(&servers[0], "wait --in-sync --servers 3 --timeout 60s");
    assert_eq!(wait_for("it has the certificate too", TIMEOUT, || pebble.verified_serial(&servers[0])), serial);
    assert_eq!(orders(), placed, "the returning coordinator has ordered again");
}

#[test]
fn a_standalone_server_renews_and_keeps_its_certificate_while_the_authority_is_down() {
    let Some(pebble) = Pebble::new() else { return };
    let setup = Setup::new("n1", "au");
    let running = pebble.start(&setup, Duration::from_secs(30));
    let mut server = spawn(setup, &pebble);

    let first = wait_for("the certificate", TIMEOUT, || pebble.verified_serial(&server));
    let second = wait_for("its renewal", TIMEOUT, || pebble.verified_serial(&server).filter(|serial| *serial != first));
    drop(running);

    // The first client gets the certificate, although it lacks a name that is new.
    server.stop();
    server.configure(|setup| setup.tls = Some(pebble.settings().replace("names = [", "names = ['new.test', ")));
    server.spawn();
    assert_eq!(wait_for("the server listens", TIMEOUT, || pebble.presented_serial(&server)), second);

    let message = wait_for("the failed renewal is a finding", TIMEOUT, || failure(&server));
    assert!(message.contains("the present certificate ends at"), "{message}");
    assert_eq!(pebble.presented_serial(&server), Some(second));
}
