//! The facts that explain a rejected certificate.

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use serde::{Deserialize, Serialize};
use x509_cert::der::{DateTime, Decode};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

use crate::cause::Cause;
use crate::observation::excerpt;

const NAMES_MAX: usize = 4;

/// A server's leaf certificate, as presented for one host. Its signature is not verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The distinguished name, escaped and cut to 80 bytes.
    pub issuer: String,
    /// The first four DNS names that it covers.
    pub names: Vec<String>,
    /// The name or IP address that the prober asked for.
    pub host: String,
    /// Whether any of its names covers `host`, including those that `names` omits.
    pub covers_host: bool,
    /// The start of its validity, in Unix seconds.
    pub not_before_s: u64,
    /// The end of its validity, in Unix seconds.
    pub not_after_s: u64,
}

impl Certificate {
    /// Parses `der`. Returns `None` if it is not an X.509 certificate, or if `host` is not a valid server name.
    #[must_use]
    pub fn inspect(der: &[u8], host: &str) -> Option<Self> {
        let parsed = x509_cert::Certificate::from_der(der).ok()?;
        let content = parsed.tbs_certificate();
        let names = content.get_extension::<SubjectAltName>().ok().flatten().map(|(_, names)| names.0);

        let der = CertificateDer::from(der);
        let name = ServerName::try_from(host).ok()?;
        let covers_host = ParsedCertificate::try_from(&der).is_ok_and(|leaf| verify_server_name(&leaf, &name).is_ok());

        Some(Self {
            issuer: excerpt(content.issuer().to_string().as_bytes()),
            names: names.into_iter().flatten().filter_map(dns_name).take(NAMES_MAX).collect(),
            host: host.to_owned(),
            covers_host,
            not_before_s: content.validity().not_before.to_unix_duration().as_secs(),
            not_after_s: content.validity().not_after.to_unix_duration().as_secs(),
        })
    }

    /// The cause and evidence if the dates or names rule the certificate out, whichever authority signed it.
    #[must_use]
    pub fn defect(&self, now_unix_s: u64) -> Option<(Cause, String)> {
        if now_unix_s > self.not_after_s {
            Some((Cause::TlsExpired, format!("valid until {}", date(self.not_after_s))))
        } else if now_unix_s < self.not_before_s {
            Some((Cause::TlsNotYetValid, format!("valid from {}, now {}", date(self.not_before_s), date(now_unix_s))))
        } else if self.covers_host {
            None
        } else {
            let names = if self.names.is_empty() { "other addresses".to_owned() } else { self.names.join(", ") };
            Some((Cause::TlsWrongName, format!("issued for {names}, not {}", self.host)))
        }
    }
}

/// Returns an alternative name in printable form, if it is a DNS name.
fn dns_name(name: GeneralName) -> Option<String> {
    let GeneralName::DnsName(name) = name else { return None };
    Some(excerpt(name.as_bytes()))
}

fn date(unix_s: u64) -> String {
    DateTime::from_unix_duration(std::time::Duration::from_secs(unix_s)).unwrap_or(DateTime::INFINITY).to_string()
}
