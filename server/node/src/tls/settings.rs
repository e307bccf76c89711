//! TLS settings.

use std::path::PathBuf;

/// Where the HTTP API's certificate comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TlsConfig {
    /// Generated in the data folder.
    SelfSigned,
    /// Supplied by the operator.
    Files {
        /// PEM chain, leaf first.
        cert: PathBuf,
        /// PEM private key of the first certificate.
        key: PathBuf,
    },
}

/// Certificate checks for `wss://` peers. Sessions are encrypted end to end regardless.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// Additional CA, in PEM.
    pub ca_file: Option<PathBuf>,
    /// If not empty, only these SHA-256 fingerprints are trusted.
    pub pins: Vec<String>,
    /// Accept any certificate.
    pub skip_verify: bool,
}
