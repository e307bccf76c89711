//! A certificate with its keys, as servers share it.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;
use std::{fmt, fs, io};

use data_encoding::BASE64;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use x509_cert::der::Decode;

use super::files::{authority_warning, covers, validity_s};
use super::{CERT_FILE, KEY_FILE, SELF_SIGNED_NAME, TlsError, certificates, provider};
use crate::storage::write_private;

/// The bytes in one line of PEM, which become 64 characters of Base64.
const PEM_LINE_BYTES: usize = 48;
/// Begins the name of every cluster's authority.
const AUTHORITY_NAME: &str = "knot cluster authority";

/// A certificate chain with its private key, both in PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bundle {
    /// The certificate chain, the server's own certificate first.
    pub chain: String,
    key: String,
    /// The cluster's authority that has issued the certificate, or `None` for an operator's files.
    pub authority: Option<Authority>,
}

/// The cluster's own certificate authority. It outlives renewals, so that clients need to trust it only once. Older
/// authorities sort first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Authority {
    created_s: u64,
    certificate: String,
    key: String,
}

/// What a client must trust in order to accept a certificate.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IssuedBy {
    /// The server has signed it for itself.
    Server,
    /// The cluster's authority with this certificate, in DER.
    Cluster(Vec<u8>),
    /// Any other authority.
    Other,
}

impl Bundle {
    /// Reads a chain and its private key from PEM files. It does not check that they match.
    pub fn read(cert: &Path, key: &Path) -> Result<Self, TlsError> {
        let key = fs::read_to_string(key).map_err(|source| TlsError::File { path: key.to_owned(), source })?;

        // The certificates are encoded again, because their file may also hold the private key.
        let chain = certificates(cert)?.iter().map(encode_pem).collect();
        Ok(Self { chain, key, authority: None })
    }

    /// The first and last valid second, in Unix time. `None` if the key does not match.
    #[must_use]
    pub fn validity_s(&self) -> Option<(u64, u64)> {
        validity_s(self.certified()?.cert.first()?).map(RangeInclusive::into_inner)
    }

    /// The valid host names and addresses that the certificate does not cover.
    #[must_use]
    pub fn uncovered<'a>(&self, names: &'a [String]) -> Vec<&'a str> {
        let leaf = CertificateDer::from_pem_slice(self.chain.as_bytes()).ok();
        let is_covered = |name: &str| leaf.as_ref().and_then(|leaf| covers(leaf, name)) == Some(true);
        names.iter().map(String::as_str).filter(|name| sample_name(name).is_some() && !is_covered(name)).collect()
    }

    /// Replaces the data folder's certificate. Returns whether it differed.
    pub fn install(&self, data_dir: &Path) -> Result<bool, TlsError> {
        let cert = data_dir.join(CERT_FILE);
        let key = data_dir.join(KEY_FILE);
        if fs::read(&cert).is_ok_and(|installed| installed == self.chain.as_bytes()) {
            return Ok(false);
        }

        self.replace_files(&cert, &key).map_err(|source| TlsError::File { path: cert, source })?;
        Ok(true)
    }

    /// Pairs a chain from another authority with its key, both in PEM.
    #[doc(hidden)]
    #[must_use]
    pub const fn from_pem(chain: String, key: String) -> Self {
        Self { chain, key, authority: None }
    }

    /// Tells the issuer from the chain alone, so it also works for a bundle that was read from files.
    #[doc(hidden)]
    #[must_use]
    pub fn issued_by(&self) -> IssuedBy {
        let mut chain = CertificateDer::pem_slice_iter(self.chain.as_bytes()).flatten();
        let leaf = chain.next().and_then(|leaf| x509_cert::Certificate::from_der(&leaf).ok());
        let issuer = leaf.map(|leaf| leaf.tbs_certificate().issuer().to_string()).unwrap_or_default();
        let name = issuer.strip_prefix("CN=").unwrap_or_default();

        match chain.next() {
            None if name.starts_with(SELF_SIGNED_NAME) => IssuedBy::Server,
            Some(authority) if name.starts_with(AUTHORITY_NAME) => IssuedBy::Cluster(authority.to_vec()),
            Some(_) | None => IssuedBy::Other,
        }
    }

    /// Why clients that trust the authority of this bundle may refuse the `next` one. It completes "the certificate".
    #[doc(hidden)]
    #[must_use]
    pub fn authority_warning(&self, next: &Self) -> Option<&'static str> {
        match self.certified().zip(next.certified()) {
            Some((before, next)) => authority_warning(&before, &next),
            None => Some("cannot be compared with the earlier one, so clients may have to trust a new authority"),
        }
    }

    /// The form in which rustls presents the bundle. `None` if the key does not match.
    pub(super) fn certified(&self) -> Option<CertifiedKey> {
        let chain = CertificateDer::pem_slice_iter(self.chain.as_bytes()).collect::<Result<_, _>>().ok()?;
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).ok()?;
        CertifiedKey::from_der(chain, key, &provider()).ok()
    }

    fn replace_files(&self, cert: &Path, key: &Path) -> io::Result<()> {
        let next_cert = cert.with_extension("next");
        let next_key = key.with_extension("next");
        write_private(&next_cert, self.chain.as_bytes())?;
        write_private(&next_key, self.key.as_bytes())?;

        // The old key goes first. After a crash, the server then starts without a key, but not with a mismatched one.
        let _ = fs::remove_file(key);
        fs::rename(&next_cert, cert)?;
        fs::rename(&next_key, key)
    }
}

impl Authority {
    /// Creates a self-signed authority with a new key. `created_s` is the current Unix time.
    pub fn generate(created_s: u64) -> Result<Self, TlsError> {
        let key = KeyPair::generate()?;
        let certificate = authority_params(created_s).self_signed(&key)?.pem();
        Ok(Self { created_s, certificate, key: key.serialize_pem() })
    }

    /// Issues a certificate for `names` that is valid from the Unix time `from_s`. It skips invalid names.
    pub fn issue(self, names: &[String], from_s: u64, lifetime: Duration) -> Result<Bundle, TlsError> {
        let names = names.iter().filter(|name| sample_name(name).is_some());
        let mut params = CertificateParams::new(names.cloned().collect::<Vec<_>>())?;
        params.distinguished_name.push(DnType::CommonName, "knot cluster");
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(from_s);
        params.not_after = params.not_before + lifetime;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;

        let issuer = Issuer::new(authority_params(self.created_s), KeyPair::from_pem(&self.key)?);
        let key = KeyPair::generate()?;
        let chain = params.signed_by(&key, &issuer)?.pem() + &self.certificate;
        Ok(Bundle { chain, key: key.serialize_pem(), authority: Some(self) })
    }
}

/// A name that a certificate for `name` covers: that name itself, or an instance of a wildcard such as `*.example.com`.
/// `None` if no certificate can have it.
#[doc(hidden)]
#[must_use]
pub fn sample_name(name: &str) -> Option<ServerName<'static>> {
    let instance = name.strip_prefix("*.").map_or_else(|| name.to_owned(), |domain| format!("any.{domain}"));
    ServerName::try_from(instance).ok()
}

pub(super) fn encode_pem(der: &CertificateDer<'_>) -> String {
    let lines: Vec<String> = der.chunks(PEM_LINE_BYTES).map(|line| BASE64.encode(line)).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

/// Describes the authority's certificate. It depends only on `created_s`, so that `issue` can rebuild the issuer.
fn authority_params(created_s: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, format!("{AUTHORITY_NAME} {created_s}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

impl fmt::Debug for Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bundle").field("chain", &self.chain).finish_non_exhaustive()
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("created_s", &self.created_s).finish_non_exhaustive()
    }
}
