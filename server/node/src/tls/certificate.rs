//! The API's certificate, reloaded when its files change.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use knot_engine::seal::KeyRing;
use rustls::ServerConfig;
use rustls::pki_types::UnixTime;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::acme::{ByName, CHALLENGE_PROTOCOL, challenge_certificate};
use super::bundle::encode_pem;
use super::condition::{Condition, Problem, Supplier};
use super::files::{Loaded, PemFiles, authority_warning};
use super::voucher::{ClusterPin, VoucherKeys};
use super::{Bundle, PRESENTED_FILE, TlsError, provider, write_pem};

/// How long before a certificate expires the warnings begin.
pub const WARNED_BEFORE: Duration = Duration::from_secs(14 * 24 * 3_600);

/// The chain and private key that the API presents, with the files that they come from.
pub struct Certificate {
    cert: PathBuf,
    key: PathBuf,
    /// Whether an operator replaces the files. Otherwise the server does, and has checked them.
    is_operators: bool,
    current: RwLock<Loaded>,
    reloading: Mutex<()>,
    voucher_keys: RwLock<VoucherKeys>,
    /// The certificate from an ACME authority, which replaces `current` for its names.
    ordered: RwLock<ByName>,
    challenges: RwLock<ByName>,
    conditions: RwLock<BTreeMap<Supplier, Condition>>,
}

/// What an operator needs to recognize a certificate and renew it in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// SHA-256 of the server's own certificate, in hexadecimal with colons.
    pub fingerprint: String,
    /// The end of its validity in Unix time, if the certificate can be parsed.
    pub expires_s: Option<u64>,
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificate")
            .field("cert", &self.cert)
            .field("identity", &self.identity())
            .finish_non_exhaustive()
    }
}

impl Certificate {
    pub(super) fn read(cert: PathBuf, key: PathBuf, is_operators: bool) -> Result<Arc<Self>, TlsError> {
        let loaded = PemFiles::read(&cert, &key)?.load()?;
        Ok(Arc::new(Self {
            cert,
            key,
            is_operators,
            current: RwLock::new(loaded),
            reloading: Mutex::default(),
            voucher_keys: RwLock::default(),
            ordered: RwLock::default(),
            challenges: RwLock::default(),
            conditions: RwLock::default(),
        }))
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

    /// Whether the certificate in use is not valid yet at the Unix time `now_s`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_early(&self, now_s: u64) -> bool {
        self.current().is_early(now_s)
    }

    /// Whether the certificate in use is valid for this name or address. Returns `None` if either cannot be parsed.
    #[doc(hidden)]
    #[must_use]
    pub fn covers(&self, name: &str) -> Option<bool> {
        self.current().covers(name)
    }

    /// Brings [`PRESENTED_FILE`] up to date, by which commands on this machine recognize the server.
    #[doc(hidden)]
    pub fn record_presented(&self, data_dir: &Path) -> Result<(), TlsError> {
        let path = data_dir.join(PRESENTED_FILE);
        match self.current().certified.cert.first() {
            Some(own) if self.is_operators => write_pem(&path, &encode_pem(own)),
            Some(_) | None => {
                // It exists only if the server had files earlier.
                let _ = std::fs::remove_file(path);
                Ok(())
            }
        }
    }

    /// Reloads the files, and returns the identity if it is a new one. While they are invalid, the old certificate
    /// stays in use, and only the first call with each error fails. A valid certificate also stays in use while the
    /// new one has expired, or is not valid yet.
    pub fn renew(&self) -> Result<Option<Identity>, TlsError> {
        let outcome = self.reload();
        let problem = outcome.as_ref().err().map(|error| Problem {
            message: format!("cannot reload the certificate: {error}"),
            remedy: "repair the files; the server presents the earlier certificate meanwhile, so do not restart it",
        });

        let is_news = self.report(Supplier::Files, Condition { awaited: None, problem });
        match outcome {
            Err(_) if !is_news => Ok(None),
            outcome => outcome,
        }
    }

    /// Presents the bundle to the clients that ask for one of `names`, as far as it covers them.
    #[doc(hidden)]
    pub fn present_for(&self, names: &[String], bundle: &Bundle) {
        let Some(certified) = bundle.certified().map(Arc::new) else { return };
        let uncovered = bundle.uncovered(names);
        let covered = names.iter().filter(|name| !uncovered.contains(&name.as_str()));
        *self.ordered.write().unwrap_or_else(PoisonError::into_inner) =
            covered.map(|name| (name.clone(), certified.clone())).collect();
    }

    /// Answers the ACME challenges with these digests, by name, and no earlier ones.
    #[doc(hidden)]
    pub fn answer_challenges(&self, digests: &BTreeMap<String, [u8; 32]>) -> Result<(), TlsError> {
        let mut answers = ByName::new();
        for (name, digest) in digests {
            answers.insert(name.clone(), challenge_certificate(name, digest)?);
        }
        *self.challenges.write().unwrap_or_else(PoisonError::into_inner) = answers;
        Ok(())
    }

    /// Records the supplier's condition, and returns whether it has changed.
    #[doc(hidden)]
    pub fn report(&self, supplier: Supplier, condition: Condition) -> bool {
        let mut conditions = self.conditions.write().unwrap_or_else(PoisonError::into_inner);
        conditions.insert(supplier, condition.clone()).unwrap_or_default() != condition
    }

    /// The first reason to wait, and the first problem, among all suppliers.
    #[doc(hidden)]
    #[must_use]
    pub fn condition(&self) -> Condition {
        let conditions = self.conditions.read().unwrap_or_else(PoisonError::into_inner);
        Condition {
            awaited: conditions.values().find_map(|condition| condition.awaited),
            problem: conditions.values().find_map(|condition| condition.problem.clone()),
        }
    }

    /// A secret that outlasts restarts, for a server without a cluster key. `None` if the server vouches for nothing.
    #[doc(hidden)]
    #[must_use]
    pub fn local_secret(&self) -> Option<[u8; 32]> {
        self.voucher_keys.read().unwrap_or_else(PoisonError::into_inner).secret()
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
        config.alpn_protocols = vec![b"http/1.1".to_vec(), CHALLENGE_PROTOCOL.to_vec()];
        Ok(Arc::new(config))
    }

    fn current(&self) -> Loaded {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn reload(&self) -> Result<Option<Identity>, TlsError> {
        // The lock keeps a slower reload from bringing back older files.
        let _reloading = self.reloading.lock().unwrap_or_else(PoisonError::into_inner);
        let before = self.current();
        let files = PemFiles::read(&self.cert, &self.key)?;
        if files.hash() == before.hash {
            return Ok(None);
        }

        let loaded = files.load()?;
        if self.is_operators {
            self.check_successor(&before, &loaded)?;
        }

        let identity = loaded.identity.clone();
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = loaded;
        Ok(if identity == before.identity { None } else { Some(identity) })
    }

    /// Refuses a certificate that would end a working service, and warns if clients must trust another authority.
    fn check_successor(&self, before: &Loaded, next: &Loaded) -> Result<(), TlsError> {
        let now_s = UnixTime::now().as_secs();
        if let Some(reason) = next.fault_of_dates(now_s)
            && before.fault_of_dates(now_s).is_none()
        {
            return Err(TlsError::Dates { cert: self.cert.clone(), reason });
        }

        if let Some(warning) = authority_warning(&before.certified, &next.certified) {
            let certificate = self.cert.display();
            tracing::warn!(%certificate, "the new certificate {warning}");
        }
        Ok(())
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
        let protocols: Vec<&[u8]> = hello.alpn().into_iter().flatten().collect();
        let find = |certificates: &RwLock<ByName>| {
            certificates.read().unwrap_or_else(PoisonError::into_inner).get(hello.server_name()?).cloned()
        };
        if protocols == [CHALLENGE_PROTOCOL] {
            return find(&self.0.challenges);
        }

        let mut certified = find(&self.0.ordered).unwrap_or_else(|| self.0.current().certified);
        let keys = self.0.voucher_keys.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(voucher) = keys.vouch(&protocols, certified.cert.first()?) {
            Arc::make_mut(&mut certified).cert.push(voucher);
        }
        Some(certified)
    }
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
        let shown = Certificate::read(cert.clone(), key.clone(), true).unwrap();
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

    /// A hook that changes the owner of the key changes neither its time nor its size.
    #[test]
    fn a_file_that_becomes_usable_is_loaded_whatever_its_time_and_size() {
        let dir = tempfile::tempdir().unwrap();
        let (cert, key) = write(dir.path(), 2030);
        let shown = Certificate::read(cert, key.clone(), true).unwrap();

        write(dir.path(), 2031);
        let usable = fs::read(&key).unwrap();
        let write_key = |bytes: &[u8]| {
            fs::write(&key, bytes).unwrap();
            fs::File::open(&key).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        };
        write_key(&vec![b'x'; usable.len()]);
        assert!(shown.renew().is_err() && shown.condition().problem.is_some());

        write_key(&usable);
        assert_eq!(shown.renew().unwrap().unwrap().expires_s, Some(1_924_992_000), "the first of January of 2031");
        assert_eq!(shown.condition(), Condition::default());
    }

    #[test]
    fn an_expired_certificate_replaces_only_another_expired_one() {
        let dir = tempfile::tempdir().unwrap();
        let (cert, key) = write(dir.path(), 2020);
        let shown = Certificate::read(cert, key, true).unwrap();
        write(dir.path(), 2021);
        assert!(shown.renew().unwrap().is_some());

        write(dir.path(), 2100);
        let valid = shown.renew().unwrap().unwrap();
        write(dir.path(), 2022);
        assert!(shown.renew().unwrap_err().to_string().ends_with("cert.pem has expired"));
        assert_eq!(shown.identity(), valid);
    }

    #[test]
    fn remaining_validity_counts_from_now() {
        let identity = |expires_s| Identity { fingerprint: String::new(), expires_s };
        assert_eq!(identity(Some(100)).left(40), Some(Duration::from_secs(60)));
        assert_eq!(identity(Some(100)).left(101), Some(Duration::ZERO));
        assert_eq!(identity(None).left(0), None);
    }
}
