//! TLS client configurations.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use rustls_native_certs::{CertificateResult, load_native_certs};

use crate::certificate::Certificate;

/// The system's certificate authorities, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`. A process reads them once.
pub fn system_authorities() -> impl Iterator<Item = CertificateDer<'static>> {
    static LOADED: LazyLock<CertificateResult> = LazyLock::new(load_native_certs);
    LOADED.certs.iter().map(|certificate| CertificateDer::from(certificate.as_ref()))
}

/// Trusts the system's authorities and the `listed` certificates, each as an authority or as the server's own.
pub(crate) fn verifying(listed: Vec<CertificateDer<'static>>) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(system_authorities().chain(listed.clone()));
    config(Policy::Verify { roots, listed })
}

/// Accepts any certificate. Never send a secret with it.
pub(crate) fn inspecting() -> Arc<ClientConfig> {
    config(Policy::Inspect)
}

/// Which server certificates a client accepts. See [`verifying`] and [`inspecting`].
#[derive(Debug)]
enum Policy {
    Verify { roots: RootCertStore, listed: Vec<CertificateDer<'static>> },
    Inspect,
}

fn config(policy: Policy) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().expect("the provider supports the default versions");
    let mut config = builder.dangerous().with_custom_certificate_verifier(Arc::new(policy)).with_no_client_auth();
    // A knot server offers the same protocol when it dials, and a proxy may route by it.
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Arc::new(config)
}

fn algorithms() -> WebPkiSupportedAlgorithms {
    aws_lc_rs::default_provider().signature_verification_algorithms
}

impl ServerCertVerifier for Policy {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // An inspection only reads the certificate, and sends no secret over the connection.
        let Self::Verify { roots, listed } = self else { return Ok(ServerCertVerified::assertion()) };

        // The dates and the name must be right even on a listed certificate.
        let certificate = Certificate::inspect(leaf, &name.to_str()).ok_or(CertificateError::BadEncoding)?;
        if certificate.defect(now.as_secs()).is_some() {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }

        // The operator trusts a listed certificate directly, so it needs no authority.
        if !listed.contains(leaf) {
            let leaf = ParsedCertificate::try_from(leaf)?;
            verify_server_cert_signed_by_trust_anchor(&leaf, roots, chain, now, algorithms().all)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signed, &algorithms())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signed, &algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}
