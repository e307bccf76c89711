//! The API's certificate, reloaded when its files change.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use knot_engine::seal::KeyRing;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use x509_cert::der::Decode;

use super::voucher::{ClusterPin, VoucherKeys};
use super::{TlsError, certificates, fingerprint, pem_error, provider};

/// How long before a certificate expires the warnings begin.
pub const WARNED_BEFORE: Duration = Duration::from_secs(14 * 24 * 3_600);

/// The chain and private key that the API presents, with the files that they come from.
pub struct Certificate {
    cert: PathBuf,
    key: PathBuf,
    current: RwLock<Loaded>,
    voucher_keys: RwLock<VoucherKeys>,
}

/// The certificate in use, with the state of the files at the last attempt to read them.
#[derive(Clone)]
struct Loaded {
    certified: Arc<CertifiedKey>,
    identity: Identity,
    stamps: Stamps,
}

/// What an operator needs to recognize a certificate and renew it in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// SHA-256 of the server's own certificate, in hexadecimal with colons.
    pub fingerprint: String,
    /// The end of its validity in Unix time, if the certificate can be parsed.
    pub expires_s: Option<u64>,
}

/// The modification time and length of both files, which reveal a change.
type Stamps = [Option<(SystemTime, u64)>; 2];

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate")
            .field("cert", &self.cert)
            .field("identity", &self.identity())
            .finish_non_exhaustive()
    }
}

impl Certificate {
    pub(super) fn read(cert: PathBuf, key: PathBuf) -> Result<Arc<Self>, TlsError> {
        let current = RwLock::new(read(&cert, &key)?);
        Ok(Arc::new(Self { cert, key, current, voucher_keys: RwLock::default() }))
    }

    /// The path of the certificate chain.
    #[must_use]
    pub fn file(&self) -> &Path {
        &self.cert
    }

    /// Describes the certificate in use, which can differ from the file until the next reload.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.current().identity
    }

    /// Reloads the files if they have changed, and returns the identity if it is a new one. Invalid files fail once,
    /// and the old certificate stays in use.
    pub fn renew(&self) -> Result<Option<Identity>, TlsError> {
        let before = self.current();
        let stamps = stamps(&self.cert, &self.key);
        if stamps == before.stamps {
            return Ok(None);
        }

        match read(&self.cert, &self.key) {
            Ok(loaded) => {
                let renewed = if loaded.identity == before.identity { None } else { Some(loaded.identity.clone()) };
                self.set_current(loaded);
                Ok(renewed)
            }
            Err(error) => {
                // With the new stamps, the same files are not reported again.
                self.set_current(Loaded { stamps, ..before });
                Err(error)
            }
        }
    }

    /// Lets this server vouch for the certificate under these cluster keys, and under the earlier ones that `data_dir`
    /// remembers. If that fails, it still vouches under the given keys.
    #[doc(hidden)]
    pub fn vouch_under(&self, cluster_keys: Option<&KeyRing>, data_dir: &Path) -> Result<(), TlsError> {
        let (keys, outcome) = match VoucherKeys::load(data_dir, cluster_keys) {
            Ok(keys) => (keys, Ok(())),
            Err(error) => (VoucherKeys::from_cluster_keys(cluster_keys), Err(error)),
        };
        *self.voucher_keys.write().unwrap_or_else(PoisonError::into_inner) = keys;
        outcome
    }

    /// The pin with which a leaf trusts this server and its cluster. `None` if this server vouches for nothing.
    #[must_use]
    pub fn cluster_pin(&self) -> Option<ClusterPin> {
        self.voucher_keys.read().unwrap_or_else(PoisonError::into_inner).latest_pin()
    }

    pub(super) fn server_config(self: &Arc<Self>) -> Result<Arc<ServerConfig>, TlsError> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(Resolver(self.clone())));
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }

    fn current(&self) -> Loaded {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_current(&self, loaded: Loaded) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = loaded;
    }
}

impl Identity {
    /// How long the certificate remains valid at the Unix time `now_s`.
    #[must_use]
    pub fn left(&self, now_s: u64) -> Option<Duration> {
        self.expires_s.map(|expires| Duration::from_secs(expires.saturating_sub(now_s)))
    }
}

/// Gives each TLS handshake the certificate that is in use at that moment, with a voucher if the client asks for one.
#[derive(Debug)]
struct Resolver(Arc<Certificate>);

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let mut certified = self.0.current().certified;
        let protocols: Vec<&[u8]> = hello.alpn().into_iter().flatten().collect();

        let keys = self.0.voucher_keys.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(voucher) = keys.vouch(&protocols, certified.cert.first()?) {
            Arc::make_mut(&mut certified).cert.push(voucher);
        }
        Some(certified)
    }
}

fn read(cert: &Path, key: &Path) -> Result<Loaded, TlsError> {
    // Stamp first, so that a concurrent change triggers another reload.
    let stamps = stamps(cert, key);
    let chain = certificates(cert)?;
    let private = PrivateKeyDer::from_pem_file(key).map_err(|error| pem_error(error, key, "private key"))?;

    let own = chain.first();
    let identity = Identity {
        fingerprint: own.map(fingerprint).unwrap_or_default(),
        expires_s: own.and_then(|own| {
            let parsed = x509_cert::Certificate::from_der(own).ok()?;
            Some(parsed.tbs_certificate().validity().not_after.to_unix_duration().as_secs())
        }),
    };

    let certified = CertifiedKey::from_der(chain, private, &provider()).map_err(|source| TlsError::Pair {
        cert: cert.to_owned(),
        key: key.to_owned(),
        source,
    })?;
    Ok(Loaded { certified: Arc::new(certified), identity, stamps })
}

fn stamps(cert: &Path, key: &Path) -> Stamps {
    [cert, key].map(|path| {
        let file = std::fs::metadata(path).ok()?;
        Some((file.modified().ok()?, file.len()))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn write(dir: &Path, expires: i32) -> (PathBuf, PathBuf) {
        let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(expires, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        let (cert_file, key_file) = (dir.join("cert.pem"), dir.join("key.pem"));
        fs::write(&cert_file, params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(&key_file, key.serialize_pem()).unwrap();
        (cert_file, key_file)
    }

    #[test]
    fn only_valid_certificates_are_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        let (cert, key) = write(dir.path(), 2030);
        let shown = Certificate::read(cert.clone(), key.clone()).unwrap();
        let first = shown.identity();
        assert_eq!(first.expires_s, Some(1_893_456_000), "the first of January of 2030");
        assert_eq!(shown.renew().unwrap(), None);

        write(dir.path(), 2031);
        let second = shown.renew().unwrap().expect("it has changed");
        assert_ne!(second.fingerprint, first.fingerprint);
        assert_eq!(shown.identity(), second);

        fs::write(&key, "not a key").unwrap();
        assert!(shown.renew().is_err_and(|error| error.to_string().contains("key.pem holds no private key")));
        assert_eq!(shown.renew().unwrap(), None, "once is enough");
        assert_eq!(shown.identity(), second, "what was good is shown on");
    }

    #[test]
    fn remaining_validity_counts_from_now() {
        let identity = |expires_s| Identity { fingerprint: String::new(), expires_s };
        assert_eq!(identity(Some(100)).left(40), Some(Duration::from_secs(60)));
        assert_eq!(identity(Some(100)).left(101), Some(Duration::ZERO));
        assert_eq!(identity(None).left(0), None);
    }
}
