//! A cluster that has only WebSockets under a private authority, through the failure of a server.

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use serde_json::json;
use steps::tls::{exercise, json_output, knot, start, text};
use support::authority::Authority;
use support::cluster::JOIN_TIMEOUT;
use support::{START_TIMEOUT, Server, Setup, wait_for};

#[test]
fn servers_speak_over_wss_alone_under_a_private_authority() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let (ca, signed) = (authority.file.clone(), authority.sign("all", "127.0.0.1", |_| {}));
    let mut setups = Setup::cluster(&["au", "gb", "us"]);
    let addresses: Vec<String> = setups.iter().map(|setup| format!("wss://127.0.0.1:{}", setup.port)).collect();
    for (setup, address) in setups.iter_mut().zip(&addresses) {
        setup.tls = Some(signed.toml());
        setup.extra = format!("[server.cluster.tls]\nca_file = {ca:?}\n");
        let cluster = setup.cluster.as_mut().unwrap();
        (cluster.address, cluster.peers) = (format!("{address}/"), addresses.clone());
    }
    let mut servers = start(setups, Some(&ca));
    exercise(&servers, Some(&ca));
    for row in json_output(&members(&servers[0], &ca))["data"].as_array().unwrap() {
        let via = if row["name"] == "n0" { json!(null) } else { json!("wss") };
        assert_eq!(row["via"], via, "{row}");
    }
    servers[2].kill();
    let status = |server: &Server, status| {
        let listed = json_output(&members(server, &ca));
        let row = listed["data"].as_array().unwrap().iter().find(|row| row["name"] == "n2").cloned();
        row.is_some_and(|row| row["status"] == status)
    };
    wait_for("n2 is failed", Duration::from_secs(60), || status(&servers[0], "failed").then_some(()));
    servers[2].spawn();
    for at in [0, 1] {
        wait_for("n2 is back", START_TIMEOUT + JOIN_TIMEOUT, || status(&servers[at], "alive").then_some(()));
    }
    let config = servers[2].config();
    let get = ["doc", "get", "users/of-n0", "--json", "--config", text(&config)];
    wait_for("n2 answers", START_TIMEOUT, || knot(&get, Some(&ca)).status.success().then_some(()));
}

fn members(server: &Server, ca: &Path) -> Output {
    knot(&["cluster", "members", "--json", "--config", text(&server.config())], Some(ca))
}
