//! What the tests in `bulk` share across tiers.

pub mod large;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use support::{Server, Setup, cli, wait_for};

pub const TIMEOUT: Duration = Duration::from_secs(90);
pub const SHARED: &str = "use_tls = true\nshared = true";

pub fn command(server: &Server, arguments: &str) -> Command {
    let mut command = cli::knot_in(&server.config().with_file_name(""), &cli::words(arguments));
    command.arg("--config").arg(server.config());
    command
}

/// Returns stdout and stderr.
#[track_caller]
pub fn knot(server: &Server, arguments: &str, exit: i32) -> (String, String) {
    cli::expect_exit(&mut command(server, arguments), exit)
}

pub fn prepare(zones: &[&str]) -> Vec<Server> {
    let shared = |setup| Server::prepare(Setup { tls: Some(SHARED.to_owned()), ..setup });
    Setup::cluster(zones).into_iter().map(shared).collect()
}

fn chain(data_dir: &Path) -> String {
    fs::read_to_string(data_dir.join("cert.pem")).unwrap_or_default()
}

pub fn authority(chain: &str) -> Option<&str> {
    chain.split_once("-----END CERTIFICATE-----\n").map(|(_, rest)| rest).filter(|rest| !rest.is_empty())
}

pub fn wait_until_shared(servers: &[Server], previous: &str) -> String {
    wait_for("all servers have one new certificate", TIMEOUT, || {
        let first = chain(&servers[0].data_dir());
        let is_shared = servers.iter().all(|server| chain(&server.data_dir()) == first);
        (is_shared && first != previous && authority(&first).is_some()).then_some(first)
    })
}

pub fn wait_until_trusted(server: &Server, trusted: &str) {
    fs::write(server.config().with_file_name("trusted.pem"), trusted).unwrap();
    let ping = format!("ping --cacert trusted.pem --data-dir none --token {}", server.setup.token.as_ref().unwrap());
    wait_for("the handshake succeeds", TIMEOUT, || {
        command(server, &ping).output().unwrap().status.success().then_some(())
    });
}
