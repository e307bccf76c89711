//! TLS setup. Only peers may skip verification, since their sessions are encrypted end to end.

mod acme;
mod bundle;
mod certificate;
mod condition;
mod exact;
mod files;
mod peers;
mod settings;
mod trusted;
mod voucher;

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

pub use self::bundle::{Authority, Bundle};
#[doc(hidden)]
pub use self::bundle::{IssuedBy, sample_name};
pub use self::certificate::{Certificate, Identity, WARNED_BEFORE};
#[doc(hidden)]
pub use self::condition::{Condition, Problem, Supplier};
use self::exact::ExactVerifier;
#[doc(hidden)]
pub use self::peers::peer_tls;
pub(crate) use self::peers::{PeerTrust, VOUCHING_KEY};
pub use self::settings::{TlsConfig, Trust};
use self::trusted::Trusted;
#[doc(hidden)]
pub use self::trusted::is_stream;
pub use self::voucher::ClusterPin;
use crate::address::first_address;
use crate::sandbox;
use crate::storage::write_private;

/// The self-signed certificate in the data folder.
pub const CERT_FILE: &str = "cert.pem";
/// The private key of [`CERT_FILE`], in the same folder.
pub const KEY_FILE: &str = "key.pem";
/// A copy of the operator's certificate that the server presents. Its `cert_file` may already hold the next one.
#[doc(hidden)]
pub const PRESENTED_FILE: &str = "presented.pem";
/// Begins the name of every certificate that a server has signed for itself.
const SELF_SIGNED_NAME: &str = "knot self-signed";

/// Why a certificate or key could not be loaded, generated or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file could not be read or written.
    #[error("cannot use {}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A file lacks the PEM section that it should hold.
    #[error("{} holds no {expected} in PEM", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// What was looked for, in words.
        expected: &'static str,
    },
    /// The key does not match the certificate, or is not supported.
    #[error("{} and {} cannot be used together: {source}", cert.display(), key.display())]
    Pair {
        /// The file of the certificate chain.
        cert: PathBuf,
        /// The file of the private key.
        key: PathBuf,
        /// Why rustls rejected them.
        source: rustls::Error,
    },
    /// The certificate has expired or is not valid yet, whereas the one that it would replace is valid.
    #[error("{} {reason}", cert.display())]
    #[non_exhaustive]
    Dates {
        /// The file of the certificate chain.
        cert: PathBuf,
        /// Which of the two it is, in words.
        reason: &'static str,
    },
    /// Generating a key or signing a certificate failed.
    #[error("cannot generate a certificate: {0}")]
    Make(#[from] rcgen::Error),
    /// rustls rejected the configuration.
    #[error(transparent)]
    Setup(#[from] rustls::Error),
}

/// The TLS setup of the HTTP API.
#[derive(Clone, Debug)]
pub struct ServerTls {
    /// The configuration for accepting connections. It presents `certificate`.
    pub config: Arc<ServerConfig>,
    /// The certificate in use, which can be reloaded without a new `config`.
    pub certificate: Arc<Certificate>,
}

/// Loads the certificate. Generates a missing self-signed one for loopback and `names`.
pub fn server_tls(tls: &TlsConfig, data_dir: &Path, names: &[String]) -> Result<ServerTls, TlsError> {
    let (cert_file, key_file) = match tls {
        TlsConfig::Files { cert, key } => (cert.clone(), key.clone()),
        TlsConfig::SelfSigned => {
            let cert = data_dir.join(CERT_FILE);
            let key = data_dir.join(KEY_FILE);
            if !cert.exists() || !key.exists() {
                generate_self_signed(&cert, &key, names)?;
            }
            (cert, key)
        }
    };

    let certificate = Certificate::read(cert_file, key_file, *tls != TlsConfig::SelfSigned)?;
    Ok(ServerTls { config: certificate.server_config()?, certificate })
}

/// Trusts the system's CAs, and `extra` both as CAs and as leaf certificates.
pub fn client_tls(extra: &[PathBuf]) -> Result<Arc<ClientConfig>, TlsError> {
    local_client_tls(extra, None)
}

/// Like [`client_tls`], but also accepts the first certificate in `own`, whatever its names and dates. An unreadable
/// `own` is ignored.
pub fn local_client_tls(extra: &[PathBuf], own: Option<&Path>) -> Result<Arc<ClientConfig>, TlsError> {
    let Trusted { roots, given } = Trusted::read(extra)?;
    let own = own.and_then(|path| certificates(path).ok()?.into_iter().next());
    let verifier = ExactVerifier::new(roots, given, own.into_iter().collect(), provider())?;
    client_config(Arc::new(verifier))
}

/// Configures an HTTP/1.1 client that leaves the server's certificate to `verifier`.
fn client_config(verifier: Arc<dyn ServerCertVerifier>) -> Result<Arc<ClientConfig>, TlsError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Creates the usual verifier of certificate chains. Returns `None` if there are no `roots`, which rustls rejects.
fn chain_verifier(
    roots: RootCertStore,
    provider: Arc<CryptoProvider>,
) -> Result<Option<Arc<WebPkiServerVerifier>>, rustls::Error> {
    if roots.is_empty() {
        return Ok(None);
    }

    let builder = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
    builder.build().map(Some).map_err(|error| rustls::Error::General(error.to_string()))
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn generate_self_signed(cert_file: &Path, key_file: &Path, names: &[String]) -> Result<(), TlsError> {
    let mut params = rcgen::CertificateParams::new(names_to_cover(names))?;
    let key = rcgen::KeyPair::generate()?;
    // OpenSSL finds a trusted certificate by its subject, and tries only the first match.
    let subject = format!("{SELF_SIGNED_NAME} {:.16}", blake3::hash(key.public_key_raw()).to_hex().as_str());
    params.distinguished_name.push(rcgen::DnType::CommonName, subject);
    let cert = params.self_signed(&key)?;

    // Write the certificate last, so that a crash regenerates both.
    let _ = fs::remove_file(cert_file);
    write_pem(key_file, &key.serialize_pem())?;
    write_pem(cert_file, &cert.pem())
}

/// Lists the names of a self-signed certificate: loopback and `names`, without repeats.
fn names_to_cover(names: &[String]) -> Vec<String> {
    let mut all: Vec<String> = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
    for name in names {
        // A wildcard stands for the detected address.
        let is_any = name.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
        let name = if is_any { first_address().to_string() } else { name.clone() };
        if !all.contains(&name) {
            all.push(name);
        }
    }
    all
}

fn write_pem(path: &Path, text: &str) -> Result<(), TlsError> {
    write_private(path, text.as_bytes()).map_err(|source| TlsError::File { path: path.to_owned(), source })
}

/// Reads a PEM file, which must hold at least one certificate.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let to_error = |error| pem_error(error, path, "certificate");
    let sections = CertificateDer::pem_file_iter(path).map_err(to_error)?;
    let certs: Vec<_> = sections.collect::<Result<_, _>>().map_err(to_error)?;
    if certs.is_empty() {
        return Err(to_error(pem::Error::NoItemsFound));
    }
    Ok(certs)
}

fn pem_error(error: pem::Error, path: &Path, expected: &'static str) -> TlsError {
    let path = path.to_owned();
    if let pem::Error::Io(source) = error {
        let source = sandbox::explain(&path, source);
        return TlsError::File { path, source };
    }
    TlsError::Malformed { path, expected }
}

/// The SHA-256 of a certificate, in hexadecimal with colons.
fn fingerprint(cert: &CertificateDer<'_>) -> String {
    // The cipher suite serves only as a source of the hash function.
    let Some(suite) = aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256.tls13() else {
        return String::new();
    };

    let mut text = String::new();
    for (at, byte) in suite.common.hash_provider.hash(cert).as_ref().iter().enumerate() {
        let colon = if at == 0 { "" } else { ":" };
        let _ = write!(text, "{colon}{byte:02X}");
    }
    text
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use rustls::pki_types::ServerName;

    use super::*;

    fn self_signed(dir: &Path) -> ServerTls {
        server_tls(&TlsConfig::SelfSigned, dir, &["knot1.internal".to_owned()]).expect("made")
    }

    fn handshake(server: &ServerTls, trusted: &[PathBuf], name: &str) -> Result<(), String> {
        handshake_with(server, client_tls(trusted).expect("trust"), name)
    }

    fn handshake_with(server: &ServerTls, client: Arc<ClientConfig>, name: &str) -> Result<(), String> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair().expect("a pair");
        let acceptor = server.config.clone();
        let accepting = std::thread::spawn(move || {
            let mut session = rustls::ServerConnection::new(acceptor).expect("set up");
            let mut theirs = theirs;
            while session.is_handshaking() {
                if session.complete_io(&mut theirs).is_err() {
                    return;
                }
            }
        });
        let name = ServerName::try_from(name.to_owned()).expect("a name");
        let mut session = rustls::ClientConnection::new(client, name).expect("set up");
        let mut ours = ours;
        let mut result = Ok(());
        while session.is_handshaking() && result.is_ok() {
            result = session.complete_io(&mut ours).map(|_| ()).map_err(|error| error.to_string());
        }
        drop(ours);
        accepting.join().expect("it ended");
        result
    }

    #[test]
    fn a_self_signed_certificate_is_kept_and_its_key_is_private() {
        let dir = tempfile::tempdir().expect("a folder");
        let first = self_signed(dir.path());
        assert_eq!(self_signed(dir.path()).certificate.identity(), first.certificate.identity());
        assert_eq!(first.certificate.identity().fingerprint.len(), 32 * 3 - 1);
        let mode = fs::metadata(dir.path().join(KEY_FILE)).expect("it is there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_client_that_trusts_the_file_gets_through_and_no_other() {
        let dir = tempfile::tempdir().expect("a folder");
        let server = self_signed(dir.path());
        let trusted = [server.certificate.file().to_owned()];
        for name in ["localhost", "127.0.0.1", "::1", "knot1.internal"] {
            handshake(&server, &trusted, name).expect(name);
        }
        assert!(handshake(&server, &trusted, "elsewhere.internal").is_err());
        assert!(handshake(&server, &[], "localhost").is_err_and(|e| e.contains("UnknownIssuer")));
    }

    /// Like the output of `openssl req -x509`.
    fn marked_as_authority(dir: &Path, name: &str) -> ServerTls {
        let mut params = rcgen::CertificateParams::new(vec![name.to_owned()]).expect("valid");
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().expect("made");
        let (cert_file, key_file) = (dir.join("openssl.crt"), dir.join("openssl.key"));
        fs::write(&cert_file, params.self_signed(&key).expect("signed").pem()).expect("written");
        fs::write(&key_file, key.serialize_pem()).expect("written");
        server_tls(&TlsConfig::Files { cert: cert_file, key: key_file }, dir, &[]).expect("usable")
    }

    #[test]
    fn a_listed_certificate_may_be_marked_as_an_authority() {
        let dir = tempfile::tempdir().expect("a folder");
        let server = marked_as_authority(dir.path(), "knot1.internal");
        let trusted = [server.certificate.file().to_owned()];
        handshake(&server, &trusted, "knot1.internal").expect("it is listed");
        handshake(&server, &trusted, "127.0.0.1").expect("no other machine has this address");
        let misnamed = handshake(&server, &trusted, "knot2.internal").expect_err("it has another name");
        assert!(misnamed.contains("knot1.internal"), "{misnamed}");
        assert!(handshake(&server, &[], "knot1.internal").is_err());
    }

    #[test]
    fn the_servers_own_certificate_is_accepted_for_any_name_on_its_machine() {
        let dir = tempfile::tempdir().expect("a folder");
        let server = marked_as_authority(dir.path(), "knot1.internal");
        let own = server.certificate.file().to_owned();
        let client = |own: Option<&Path>| local_client_tls(&[], own).expect("trust");
        handshake_with(&server, client(Some(&own)), "127.0.0.1").expect("it is the server's own");
        assert!(handshake_with(&server, client(Some(&dir.path().join("none"))), "127.0.0.1").is_err());
        assert!(handshake_with(&server, client(None), "127.0.0.1").is_err());
    }

    #[test]
    fn a_server_on_every_interface_is_reached_by_its_address() {
        let dir = tempfile::tempdir().expect("a folder");
        let server = server_tls(&TlsConfig::SelfSigned, dir.path(), &["0.0.0.0".to_owned()]).expect("made");
        handshake(&server, &[server.certificate.file().to_owned()], &first_address().to_string()).expect("it is named");
    }

    #[test]
    fn a_missing_or_mismatching_file_is_named() {
        let (one, two) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder"));
        self_signed(one.path());
        self_signed(two.path());
        let refusal = |cert: PathBuf, key: PathBuf| {
            server_tls(&TlsConfig::Files { cert, key }, one.path(), &[]).expect_err("refused").to_string()
        };
        let (cert, key) = (one.path().join(CERT_FILE), one.path().join(KEY_FILE));
        let missing = refusal(one.path().join("none.pem"), key.clone());
        assert!(missing.contains("none.pem") && missing.contains("No such file"), "{missing}");
        let swapped = refusal(key.clone(), cert.clone());
        assert!(swapped.contains("key.pem holds no certificate"), "{swapped}");
        let no_key = refusal(cert.clone(), cert.clone());
        assert!(no_key.contains("cert.pem holds no private key"), "{no_key}");
        let mismatch = refusal(cert, two.path().join(KEY_FILE));
        assert!(mismatch.contains("cannot be used together"), "{mismatch}");
    }
}
