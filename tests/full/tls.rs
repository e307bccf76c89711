//! The CLI against clusters whose certificates an authority signs and renews.

use std::ops::Add;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, SystemTime};

use serde_json::json;
use steps::tls::{exercise, json_output, knot, start, text};
use support::authority::Authority;
use support::cluster::JOIN_TIMEOUT;
use support::output::expect_refusal;
use support::{START_TIMEOUT, Server, Setup, wait_for};

const RENEWAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Within the expiry warning period.
const DAYS: Duration = Duration::from_secs(3 * 24 * 3_600);

#[test]
fn servers_with_certificates_of_an_authority_are_trusted_by_it() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "authority");
    let (ca, signed) = (authority.file.clone(), authority.sign("all", "127.0.0.1", |_| {}));
    let mut setups = Setup::cluster(&["au", "gb", "us"]);
    for setup in &mut setups {
        setup.tls = Some(signed.toml());
    }
    let servers = start(setups, Some(&ca));
    exercise(&servers, Some(&ca));
    let config = servers[0].config();
    // The CLI trusts the certificate in the local configuration.
    assert!(knot(&["ping", "--config", text(&config)], None).status.success());
    let url = servers[0].setup.url();
    expect_refusal(&knot(&["ping", "--server", &url], None), 3, "--cacert");
    let localhost = servers[0].setup.url().replace("127.0.0.1", "localhost");
    expect_refusal(
        &knot(&["ping", "--server", &localhost], Some(&ca)),
        3,
        "use a host name that the certificate covers",
    );
    for server in &servers {
        assert!(!server.data_dir().join("cert.pem").exists(), "none is made where one is named");
    }

    let fingerprint = || {
        let status = ["cluster", "status", "--json", "--config", text(&config)];
        json_output(&knot(&status, Some(&ca)))["tls"]["fingerprint"].as_str().unwrap().to_owned()
    };
    let before = fingerprint();
    let soon = |params: &mut rcgen::CertificateParams| params.not_after = SystemTime::now().add(DAYS).into();
    authority.sign("all", "127.0.0.1", soon);
    wait_for("the new certificate is shown", RENEWAL_TIMEOUT, || (fingerprint() != before).then_some(()));
    wait_for("it is warned of", RENEWAL_TIMEOUT, || servers[0].log().contains("expires soon").then_some(()));
    std::fs::write(&signed.key, "half of a ke").unwrap();
    wait_for("what is broken is named", RENEWAL_TIMEOUT, || {
        servers[0].log().contains("cannot reload the certificate").then_some(())
    });
    json_output(&knot(&["ping", "--json", "--config", text(&config)], Some(&ca)));
}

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
