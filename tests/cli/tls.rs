//! The CLI against clusters with self-signed and CA-signed certificates.

use std::fs;
use std::io::{self, Write};
use std::ops::Add;
use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use steps::laptop::{leaf_of, synced, user};
use steps::tls::{exercise, json_output, knot, start, text};
use support::accounts::PASSWORD;
use support::authority::Authority;
use support::output::expect_refusal;
use support::{Server, Setup, cli, wait_for};

const RENEWAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Within the expiry warning period.
const DAYS: Duration = Duration::from_secs(3 * 24 * 3_600);

#[test]
fn self_signed_certificates_are_trusted_through_the_data_folder() {
    let mut setups = Setup::cluster(&["au", "gb", "us"]);
    for setup in &mut setups {
        setup.tls = Some("use_tls = true".to_owned());
    }
    let servers = start(setups, None);
    exercise(&servers, None);

    let (url, token) = (servers[0].setup.url(), servers[0].setup.token.clone().unwrap());
    let elsewhere = ["cluster", "status", "--json", "--server", &url, "--token", &token];
    expect_refusal(&knot(&elsewhere, None), 3, "--cacert");
    let cert = |server: &Server| server.data_dir().join("cert.pem");
    expect_refusal(&knot(&elsewhere, Some(&cert(&servers[1]))), 3, "cannot trust");
    assert_eq!(json_output(&knot(&elsewhere, Some(&cert(&servers[0]))))["name"], json!("n0"));
    let plain = url.replace("https://", "http://");
    expect_refusal(&knot(&["ping", "--server", &plain], None), 3, &format!("try {url}"));
}

#[test]
fn a_certificate_from_a_pipe_serves_all_connections_of_a_command() {
    let mut server = Server::prepare(Setup { tls: Some("use_tls = true".to_owned()), ..Setup::alone() });
    server.spawn();
    wait_for("the server listens", support::START_TIMEOUT, || server.log().find("serving"));
    let (url, token) = (server.setup.url(), server.setup.token.clone().unwrap());
    let piped = |arguments: &[&str]| {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(&fs::read(server.data_dir().join("cert.pem")).unwrap()).unwrap();
        drop(writer);
        cli::knot(arguments).args(["--token", &token, "--cacert", "/dev/stdin"]).stdin(reader).output().unwrap()
    };

    json_output(&piped(&["status", "--json", "--server", &url]));
    expect_refusal(&piped(&["leaf", "connect", &url]), 2, "must name a file");
}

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
    let presented = fingerprint();

    authority.sign("all", "127.0.0.1", |params| params.not_before = SystemTime::now().add(RENEWAL_TIMEOUT * 3).into());
    wait_for("an early one is named", RENEWAL_TIMEOUT, || servers[0].log().contains("is not valid yet").then_some(()));
    assert_eq!(fingerprint(), presented, "an early one is not presented");
    // The CLI knows the certificate that the server presents, although its file has changed.
    json_output(&knot(&["ping", "--json", "--config", text(&config)], None));
    assert!(!servers[0].log().contains("another authority"));
    assert!(servers[0].log().contains("may have a new authority"), "these chains name their root, but not its key");

    Authority::new(dir.path(), "other").sign("all", "127.0.0.1", |_| {});
    wait_for("a new authority is named", RENEWAL_TIMEOUT, || servers[0].log().find("another authority"));
}

/// The smallest set-ups for `wss://` peers and for a leaf, without any file of certificates.
#[test]
fn peers_and_a_leaf_trust_default_certificates_and_their_successors() {
    let mut setups = Setup::cluster(&["au", "gb", "us"]);
    let addresses: Vec<String> = setups.iter().map(|setup| format!("wss://127.0.0.1:{}/", setup.port)).collect();
    for (setup, address) in setups.iter_mut().zip(&addresses) {
        setup.tls = Some("use_tls = true".to_owned());
        let cluster = setup.cluster.as_mut().unwrap();
        cluster.address.clone_from(address);
        cluster.peers.clone_from(&addresses);
    }

    // The test's own client speaks only plain HTTP.
    let mut plain = Server::start(Setup { tls: None, ..setups[0].clone() });
    user(&plain, "ann");
    plain.stop();
    plain.configure(|setup| setup.tls = setups[0].tls.clone());
    plain.spawn();
    let mut servers = vec![plain];
    for setup in setups.split_off(1) {
        let mut server = Server::prepare(setup);
        server.spawn();
        servers.push(server);
    }
    wait_until_in_sync(&servers[0]);

    let leaf = connect_leaf(&servers[0]);
    for server in &mut servers {
        server.stop();
        fs::remove_file(server.data_dir().join("cert.pem")).unwrap();
        server.configure(|setup| setup.tls = Some("use_tls = true\nshared = true\nnames = ['*.lb.test']".to_owned()));
        server.spawn();
    }
    wait_for("the shared certificate", RENEWAL_TIMEOUT, || servers[1].log().find("installed the shared certificate"));
    let certificate = CertificateDer::from_pem_file(servers[1].data_dir().join("cert.pem")).unwrap();
    assert!(certificate.windows(9).any(|bytes| bytes == b"*.lb.test"));

    // A new session meets the shared certificate, and so does the leaf.
    servers[2].stop();
    servers[2].spawn();
    wait_until_in_sync(&servers[2]);
    synced(Server::start(leaf));
}

fn wait_until_in_sync(server: &Server) {
    let config = server.config();
    json_output(&knot(
        &["wait", "--in-sync", "--servers=3", "--timeout=60s", "--json", "--config", text(&config)],
        None,
    ));
}

/// Runs `knot leaf connect`, and returns a leaf that has only the token which that has saved.
fn connect_leaf(origin: &Server) -> Setup {
    let folder = tempfile::tempdir().unwrap();
    let password = folder.path().join("password");
    fs::write(&password, PASSWORD).unwrap();

    let url = origin.setup.url();
    let certificate = origin.data_dir().join("cert.pem");
    let arguments = ["leaf", "connect", &url, "--user=ann", "--password-stdin", "--cacert", text(&certificate)];
    let mut connect = cli::knot_in(folder.path(), &arguments);
    connect.args(["--config", "knot.toml"]).env("NO_PROXY", "127.0.0.1").stdin(fs::File::open(password).unwrap());
    cli::expect_exit(&mut connect, 0);

    let saved = fs::read_to_string(folder.path().join("knot.toml")).unwrap();
    let token = saved.split_once("token = \"").unwrap().1.split_once('"').unwrap().0;
    assert!(saved.contains("cluster_pin"), "a leaf of an earlier release needs it");
    leaf_of(&url, token, "")
}
