//! Reads a certificate chain and its key from their files.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;

use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::AuthorityKeyIdentifier;

use super::{Identity, TlsError, certificates, fingerprint, pem_error, provider, sample_name};

/// A new certificate may seem to start this much later than now, if its issuer's clock is ahead.
const CLOCK_ERROR_S: u64 = 60;

/// The contents of the two files, which need not match.
pub(super) struct PemFiles<'a> {
    cert: &'a Path,
    key: &'a Path,
    chain: Vec<CertificateDer<'static>>,
    private: PrivateKeyDer<'static>,
}

/// A chain with its matching key.
#[derive(Clone)]
pub(super) struct Loaded {
    pub(super) certified: Arc<CertifiedKey>,
    pub(super) identity: Identity,
    /// A hash of the chain and the key. Times and sizes of files would miss some changes, such as a new owner.
    pub(super) hash: blake3::Hash,
    /// In Unix time. `None` if the certificate cannot be parsed.
    validity_s: Option<RangeInclusive<u64>>,
}

impl<'a> PemFiles<'a> {
    pub(super) fn read(cert: &'a Path, key: &'a Path) -> Result<Self, TlsError> {
        let chain = certificates(cert)?;
        let private = PrivateKeyDer::from_pem_file(key).map_err(|error| pem_error(error, key, "private key"))?;
        Ok(Self { cert, key, chain, private })
    }

    pub(super) fn hash(&self) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new();
        for certificate in &self.chain {
            hasher.update(certificate);
        }
        hasher.update(self.private.secret_der()).finalize()
    }

    pub(super) fn load(self) -> Result<Loaded, TlsError> {
        let hash = self.hash();
        let own = self.chain.first();
        let validity_s = own.and_then(validity_s);
        let identity = Identity {
            fingerprint: own.map(fingerprint).unwrap_or_default(),
            expires_s: validity_s.as_ref().map(|validity| *validity.end()),
        };

        let certified = CertifiedKey::from_der(self.chain, self.private, &provider())
            .map_err(|source| TlsError::Pair { cert: self.cert.to_owned(), key: self.key.to_owned(), source })?;
        Ok(Loaded { certified: Arc::new(certified), identity, hash, validity_s })
    }
}

impl Loaded {
    /// Allows for the clock of the issuer. A renewal need not, because the certificate in use can wait.
    pub(super) fn is_early(&self, now_s: u64) -> bool {
        self.validity_s.as_ref().is_some_and(|validity| *validity.start() > now_s + CLOCK_ERROR_S)
    }

    /// Why clients refuse the certificate at this Unix time, whatever name they ask for.
    pub(super) fn fault_of_dates(&self, now_s: u64) -> Option<&'static str> {
        let validity_s = self.validity_s.as_ref()?;
        if now_s < *validity_s.start() {
            return Some("is not valid yet");
        }
        (*validity_s.end() < now_s).then_some("has expired")
    }

    /// Returns `None` if the name or the certificate cannot be parsed.
    pub(super) fn covers(&self, name: &str) -> Option<bool> {
        covers(self.certified.cert.first()?, name)
    }
}

/// The first and last valid second, in Unix time. Returns `None` if the certificate cannot be parsed.
pub(super) fn validity_s(certificate: &CertificateDer<'_>) -> Option<RangeInclusive<u64>> {
    let parsed = x509_cert::Certificate::from_der(certificate).ok()?;
    let validity = parsed.tbs_certificate().validity();
    Some(validity.not_before.to_unix_duration().as_secs()..=validity.not_after.to_unix_duration().as_secs())
}

/// Whether the certificate is valid for a host name or address. Returns `None` if either cannot be parsed.
pub(super) fn covers(certificate: &CertificateDer<'_>, name: &str) -> Option<bool> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    Some(verify_server_name(&parsed, &sample_name(name)?).is_ok())
}

/// What the operator must know about the authority of `next`, which replaces `before`. It completes "the certificate".
pub(super) fn authority_warning(before: &CertifiedKey, next: &CertifiedKey) -> Option<&'static str> {
    match have_one_authority(before, next) {
        Some(true) => None,
        Some(false) => Some("has another authority, which clients must trust"),
        None => Some("may have a new authority with the earlier name; append the root to the chain to show it"),
    }
}

/// Whether two chains lead to the same authority, or `None` if they do not show it. A public authority alternates
/// between several intermediates, so only the end of a chain counts.
fn have_one_authority(one: &CertifiedKey, other: &CertifiedKey) -> Option<bool> {
    if one.cert.last() == other.cert.last() {
        return Some(true);
    }

    let last = |chain: &CertifiedKey| x509_cert::Certificate::from_der(chain.cert.last()?).ok();
    let (one, other) = (last(one)?, last(other)?);
    let [one, other] = [one.tbs_certificate(), other.tbs_certificate()];
    if one.issuer() != other.issuer() {
        return Some(false);
    }

    // An authority that is created again may have its earlier name, but not its key.
    if one.issuer() == one.subject() && other.issuer() == other.subject() {
        return Some(one.subject_public_key_info() == other.subject_public_key_info());
    }
    let [one, other] = [one, other].map(|last| last.get_extension::<AuthorityKeyIdentifier>().ok()??.1.key_identifier);
    Some(one? == other?)
}
