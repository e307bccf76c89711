//! The TLS certificates that the servers of a cluster share.
//!
//! A *bundle* is a certificate chain with its private key. The cluster stores bundles in its `vault`, and has two
//! sources for them:
//!
//! - `shared` has the certificate of the cluster's own authority, or that of an operator's files.
//! - `acme` has the certificate of a public authority.
//!
//! Each has a loop that installs the best bundle on every server, and a task with which one coordinator renews it.

mod acme;
mod candidate;
mod known;
mod names;
mod report;
mod shared;
mod vault;

use knot_node::handle::Stopped;
use knot_node::tls::TlsError;

#[doc(hidden)]
pub use self::acme::{AcmeCertificate, AcmeSettings};
pub use self::shared::SharedCertificate;
use crate::accounts::AccountError;
use crate::clock::Clock;

#[derive(Debug, thiserror::Error)]
enum CertificateError {
    #[error(transparent)]
    Records(#[from] AccountError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("{0}: replace cert_file and key_file")]
    Expiring(String),
    #[error(
        "no cluster key opens the authority that clients trust, so its certificate cannot be renewed: add the former key to `keys` in [server.cluster], or accept a new authority with `knot store remove DATA_DIR certificate` and a restart on every server"
    )]
    Locked,
    #[error(
        "no cluster key opens the stored authority, and clients of {0} may still trust it: add the former key to `keys` in [server.cluster], or start that server, or remove it with `knot cluster force-leave`"
    )]
    TrustedElsewhere(String),
}

fn unix_seconds(clock: &Clock) -> u64 {
    u64::try_from(clock.now() / 1_000).unwrap_or_default()
}
