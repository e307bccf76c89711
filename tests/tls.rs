//! The CLI against clusters with self-signed and CA-signed certificates.

use serde_json::json;
use steps::tls::{exercise, json_output, knot, start};
use support::output::expect_refusal;
use support::{Server, Setup};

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
