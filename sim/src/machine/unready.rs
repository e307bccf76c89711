//! Errors of the host on which real processes run.

#![cfg_attr(not(target_os = "linux"), expect(unreachable_pub, reason = "only level 3 exports it"))]

use std::path::{Path, PathBuf};
use std::{fmt, io};

/// The host cannot start or finish a run. This implies nothing about the servers.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Unready {
    /// The binary is missing.
    #[error("knot binary not found at {}", .0.display())]
    NoBinary(PathBuf),
    /// Network namespaces are unavailable.
    #[error("cannot create network namespaces: {0}")]
    NoNamespaces(String),
    /// `setpriv --pdeathsig` is unavailable.
    #[error("setpriv --pdeathsig is unavailable: {0}")]
    NoSetpriv(String),
    /// An I/O operation failed.
    #[error("{place}: {source}")]
    Io {
        /// The file, device or process.
        place: String,
        /// The cause.
        source: io::Error,
    },
    /// A run was aborted.
    #[error("{why}; server data and logs are in {}", folder.display())]
    BrokeOff {
        /// The cause.
        why: Box<Self>,
        /// The servers' data and logs.
        folder: PathBuf,
    },
}

impl Unready {
    /// A suggested fix.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Self::NoBinary(_) => "run `cargo build --release -p knot-server`, or set KNOT_BINARY",
            Self::NoNamespaces(_) => "run as root with iproute2 installed, or use level 1 or 2",
            Self::NoSetpriv(_) => "install util-linux, or use level 1 or 2",
            Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
                "check that TMPDIR exists; if /dev/net/tun is missing, run `modprobe tun`"
            }
            Self::Io { source, .. } if source.kind() == io::ErrorKind::StorageFull => {
                "free disk space, or set TMPDIR to another folder"
            }
            Self::Io { .. } => "run as root with a writable TMPDIR, or use level 1 or 2",
            Self::BrokeOff { why, .. } => why.hint(),
        }
    }
}

/// Adds context to an I/O error.
pub(crate) trait IoContext<T> {
    fn at(self, place: impl fmt::Display) -> Result<T, Unready>;

    fn at_path(self, path: &Path) -> Result<T, Unready>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn at(self, place: impl fmt::Display) -> Result<T, Unready> {
        self.map_err(|source| Unready::Io { place: place.to_string(), source })
    }

    fn at_path(self, path: &Path) -> Result<T, Unready> {
        self.at(path.display())
    }
}
