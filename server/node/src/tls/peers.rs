//! Certificate verification for `wss://` peers.

use std::fmt;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, SignatureScheme};

use super::exact::verify_name_and_dates;
use super::settings::Trust;
use super::voucher::ClusterPin;
use super::{TlsError, Trusted, chain_verifier, client_config, fingerprint, provider};

/// The setting that decides whose vouchers a member accepts. The messages of a leaf replace it.
pub(crate) const VOUCHING_KEY: &str = "that both have the same `key`";

/// Why a peer's certificate was refused, and what the operator can do about it.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
enum Refused {
    #[error("its certificate has expired: renew it there (SHA-256 {fingerprint})")]
    Expired { fingerprint: String },
    #[error("its certificate is not valid yet: is the clock of this machine right? (SHA-256 {fingerprint})")]
    TooEarly { fingerprint: String },
    #[error("its certificate is not for `{asked}` but for {named}: use a covered name or reissue the certificate")]
    Misnamed { asked: String, named: String },
    #[error(
        "its certificate has an unknown issuer, and no server of this cluster vouches for it: check {VOUCHING_KEY}, or for a proxy set `ca_file` in [server.cluster.tls]; its SHA-256 is {fingerprint}"
    )]
    Unknown { fingerprint: String },
    #[error("its certificate is not among `pins` in [server.cluster.tls]; if it is the right one, add {fingerprint}")]
    NotPinned { fingerprint: String },
    #[error("its certificate cannot be trusted: {why} (SHA-256 {fingerprint})")]
    Other { why: CertificateError, fingerprint: String },
}

/// A client that accepts the certificates which `trust` describes.
pub fn peer_tls(trust: &Trust) -> Result<Arc<ClientConfig>, TlsError> {
    PeerTrust::new(trust)?.client(Vec::new())
}

/// Judges a certificate by the first of these that applies: `skip`, `pins`, `cluster_pins`, `trusted_exactly` and
/// `authorities`.
#[derive(Clone)]
pub(crate) struct PeerTrust {
    authorities: Option<Arc<WebPkiServerVerifier>>,
    /// The certificates of `ca_file`, which are also trusted by exact match.
    trusted_exactly: Vec<CertificateDer<'static>>,
    pins: Vec<String>,
    /// The keys whose [vouchers](super::voucher) count.
    cluster_pins: Vec<ClusterPin>,
    skip: bool,
    provider: Arc<CryptoProvider>,
}

impl PeerTrust {
    pub(crate) fn new(trust: &Trust) -> Result<Self, TlsError> {
        let mut verifier = Self {
            authorities: None,
            trusted_exactly: Vec::new(),
            pins: trust.pins.clone(),
            cluster_pins: Vec::new(),
            skip: trust.skip_verify,
            provider: provider(),
        };

        // Both `skip_verify` and pins replace the authorities, so `ca_file` is then not even read.
        if !trust.skip_verify && trust.pins.is_empty() {
            let Trusted { roots, given } = Trusted::read(trust.ca_file.as_slice())?;
            verifier.authorities = chain_verifier(roots, verifier.provider.clone())?;
            verifier.trusted_exactly = given;
        }
        Ok(verifier)
    }

    /// A client that also asks for vouchers under these pins, and accepts them.
    pub(crate) fn client(&self, cluster_pins: Vec<ClusterPin>) -> Result<Arc<ClientConfig>, TlsError> {
        let requests: Vec<Vec<u8>> = cluster_pins.iter().map(ClusterPin::protocol).collect();
        let mut config = client_config(Arc::new(Self { cluster_pins, ..self.clone() }))?;
        Arc::make_mut(&mut config).alpn_protocols.extend(requests);
        Ok(config)
    }
}

impl fmt::Debug for PeerTrust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerTrust").field("pins", &self.pins).field("skip", &self.skip).finish_non_exhaustive()
    }
}

impl ServerCertVerifier for PeerTrust {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.skip {
            return Ok(ServerCertVerified::assertion());
        }

        // A pin names one certificate, so its issuer, names and dates do not matter.
        let fingerprint = fingerprint(end_entity);
        if !self.pins.is_empty() {
            return if self.pins.contains(&fingerprint) {
                Ok(ServerCertVerified::assertion())
            } else {
                Err(refuse(Refused::NotPinned { fingerprint }))
            };
        }

        // Any server of the cluster is a valid peer or origin, so a voucher also makes names and dates irrelevant.
        if let Some(voucher) = intermediates.last()
            && self.cluster_pins.iter().any(|pin| pin.accepts(voucher, end_entity))
        {
            return Ok(ServerCertVerified::assertion());
        }

        let verified = if self.trusted_exactly.contains(end_entity) {
            verify_name_and_dates(end_entity, server_name, now).map(|()| ServerCertVerified::assertion())
        } else if let Some(authorities) = &self.authorities {
            authorities.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
        } else {
            return Err(refuse(Refused::Unknown { fingerprint }));
        };

        verified.map_err(|error| {
            if let Error::InvalidCertificate(why) = error {
                refuse(explained(why, server_name, fingerprint))
            } else {
                error
            }
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Translates an error of rustls into one with a remedy.
#[expect(clippy::wildcard_enum_match_arm, reason = "other errors keep the text of rustls")]
fn explained(why: CertificateError, asked: &ServerName<'_>, fingerprint: String) -> Refused {
    let asked = asked.to_str().into_owned();
    match why {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => Refused::Expired { fingerprint },
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            Refused::TooEarly { fingerprint }
        }
        CertificateError::NotValidForNameContext { presented, .. } => {
            let named = if presented.is_empty() { "no name".to_owned() } else { presented.join(", ") };
            Refused::Misnamed { asked, named }
        }
        CertificateError::NotValidForName => Refused::Misnamed { asked, named: "others".to_owned() },
        // Self-signed certificates share an issuer name, which yields `BadSignature`.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => Refused::Unknown { fingerprint },
        why => Refused::Other { why, fingerprint },
    }
}

/// Wraps `why` so that it passes through rustls. The dialer takes it out again.
fn refuse(why: Refused) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(why))))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, Issuer, KeyPair};
    use rustls::RootCertStore;

    use super::*;

    struct Authority {
        issuer: Issuer<'static, KeyPair>,
        cert: CertificateDer<'static>,
    }

    fn authority() -> Authority {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap().der().clone();
        Authority { issuer: Issuer::new(params, key), cert }
    }

    fn signed(by: &Authority, change: impl FnOnce(&mut CertificateParams)) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(vec!["knot1.internal".to_owned()]).unwrap();
        change(&mut params);
        params.signed_by(&KeyPair::generate().unwrap(), &by.issuer).unwrap().der().clone()
    }

    fn verifier(trusted: Option<&Authority>, pins: Vec<String>) -> PeerTrust {
        let authorities = trusted.map(|authority| {
            let mut roots = RootCertStore::empty();
            roots.add(authority.cert.clone()).unwrap();
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build().unwrap()
        });
        PeerTrust {
            authorities,
            trusted_exactly: Vec::new(),
            pins,
            cluster_pins: Vec::new(),
            skip: false,
            provider: provider(),
        }
    }

    fn verify(verifier: &PeerTrust, cert: &CertificateDer<'_>, name: &str) -> Result<(), String> {
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let verified = verifier.verify_server_cert(cert, &[], &name, &[], UnixTime::now());
        verified.map(drop).map_err(|error| {
            let Error::InvalidCertificate(CertificateError::Other(OtherError(why))) = error else {
                panic!("no explanation: {error}")
            };
            why.to_string()
        })
    }

    #[test]
    fn every_refusal_has_a_hint() {
        let (ours, theirs) = (authority(), authority());
        let good = signed(&ours, |_| {});
        let trusting = verifier(Some(&ours), Vec::new());
        assert_eq!(verify(&trusting, &good, "knot1.internal"), Ok(()));

        let refused = |cert: &CertificateDer<'_>, name: &str| verify(&trusting, cert, name).unwrap_err();
        let misnamed = refused(&good, "knot2.internal");
        assert!(
            misnamed.contains("not for `knot2.internal` but for") && misnamed.contains("knot1.internal"),
            "{misnamed}"
        );
        let expired = signed(&ours, |params| params.not_after = rcgen::date_time_ymd(2020, 1, 1));
        assert!(refused(&expired, "knot1.internal").contains("has expired: renew it there"));
        let early = signed(&ours, |params| params.not_before = rcgen::date_time_ymd(2099, 1, 1));
        assert!(refused(&early, "knot1.internal").contains("not valid yet: is the clock"));
        let foreign = signed(&theirs, |_| {});
        let unknown = refused(&foreign, "knot1.internal");
        assert!(unknown.contains("`ca_file`") && unknown.contains(&fingerprint(&foreign)), "{unknown}");
        assert!(verify(&verifier(None, Vec::new()), &good, "knot1.internal").unwrap_err().contains("`ca_file`"));
    }

    #[test]
    fn pin_matches_one_certificate_regardless_of_issuer() {
        let ours = authority();
        let (meant, other) = (signed(&ours, |_| {}), signed(&ours, |_| {}));
        let pinned = verifier(Some(&ours), vec![fingerprint(&meant)]);
        assert_eq!(verify(&pinned, &meant, "any.internal"), Ok(()));
        assert!(verify(&pinned, &other, "knot1.internal").unwrap_err().contains(&fingerprint(&other)));
    }
}
