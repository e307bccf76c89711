//! TLS settings.

use std::path::PathBuf;

/// Where the HTTP API's certificate comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TlsConfig {
    /// The server generates it in the data folder.
    SelfSigned,
    /// The operator supplies it.
    Files {
        /// The PEM file of the chain, with the server's own certificate first.
        cert: PathBuf,
        /// The PEM file of the first certificate's private key.
        key: PathBuf,
    },
}

/// Certificate checks for `wss://` peers. Sessions are encrypted end to end regardless.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// A PEM file with further authorities to trust.
    pub ca_file: Option<PathBuf>,
    /// If not empty, only these SHA-256 fingerprints are trusted.
    pub pins: Vec<String>,
    /// Whether to accept any certificate.
    pub skip_verify: bool,
}
