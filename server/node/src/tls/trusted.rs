//! Reads the certificates that a client trusts, from the user's files and from the system's store.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;

use super::{TlsError, certificates};

/// The certificates of each [stream](is_stream) that the arguments or the configuration have named.
static STREAMS: Mutex<BTreeMap<PathBuf, Vec<CertificateDer<'static>>>> = Mutex::new(BTreeMap::new());

/// Whether only this process can read `path`, and only once, as with `/dev/stdin` or a pipe.
#[must_use]
pub fn is_stream(path: &Path) -> bool {
    let is_descriptor = path == Path::new("/dev/stdin") || path.starts_with("/dev/fd");
    is_descriptor || path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir())
}

pub(super) struct Trusted {
    /// The authorities that may sign a server's certificate: the named ones, and those of the system.
    pub(super) roots: RootCertStore,
    /// The named certificates, which a server may also present as its own.
    pub(super) given: Vec<CertificateDer<'static>>,
}

impl Trusted {
    pub(super) fn read(paths: &[PathBuf]) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        let mut given = Vec::new();
        for path in paths {
            for certificate in read_or_recall(path)? {
                let malformed = |_| TlsError::Malformed { path: path.clone(), expected: "certificate" };
                roots.add(certificate.clone()).map_err(malformed)?;
                given.push(certificate);
            }
        }

        roots.add_parsable_certificates(knot_netcheck::system_authorities());
        Ok(Self { roots, given })
    }
}

/// A client may read its certificates for each connection, but a stream yields them only once.
fn read_or_recall(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    if !is_stream(path) {
        return certificates(path);
    }

    let mut streams = STREAMS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(known) = streams.get(path) {
        return Ok(known.clone());
    }
    let found = certificates(path)?;
    streams.insert(path.to_owned(), found.clone());
    Ok(found)
}
