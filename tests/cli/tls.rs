//! The CLI against clusters with self-signed and CA-signed certificates.

use std::ops::Add;
use std::time::{Duration, SystemTime};

use serde_json::json;
use steps::tls::{exercise, json_output, knot, start, text};
use support::authority::Authority;
use support::output::expect_refusal;
use support::{Server, Setup, wait_for};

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
