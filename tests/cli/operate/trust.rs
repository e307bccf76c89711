//! The authorities that knot trusts, and the certificates that other programs must trust.

use steps::operate::{Shell, assert_trusted};

#[test]
fn every_client_takes_authorities_from_the_openssl_variables() {
    let shell = Shell::new();
    shell.run("mkdir authorities && ln -s ../ca.pem authorities/ca.pem");
    assert_trusted(&shell, &["SSL_CERT_FILE=ca.pem".to_owned(), "SSL_CERT_DIR=authorities".to_owned()]);
}
