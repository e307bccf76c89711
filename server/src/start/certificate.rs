//! The TLS certificate of the API: sets it up, reloads it, and warns if clients would reject it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use knot_node::tls::{self, Certificate, Condition, Identity, Problem, ServerTls, Supplier, TlsError, WARNED_BEFORE};

use super::{LOG_TARGET, url_host, wall};
use crate::config::{self, Config, Settings};

const CERTIFICATE_POLL: Duration = Duration::from_secs(5);
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3_600);

/// Warns if clients would reject the certificate. A self-signed one covers the address of the first start, which
/// changes in containers.
pub(super) fn warn_on_name_mismatch(certificate: &Certificate, url: &str) {
    if covers(certificate, url) == Some(false) {
        tracing::warn!(
            target: LOG_TARGET,
            url,
            certificate = %certificate.file().display(),
            "the certificate does not cover the host of the public URL, so clients reject it: set `url` in [server] to a covered name, or delete a self-signed certificate and its key to regenerate them"
        );
    }
}

/// Whether the certificate is valid for the host of `url`. Returns `None` if either cannot be parsed.
pub(crate) fn covers(certificate: &Certificate, url: &str) -> Option<bool> {
    certificate.covers(&url_host(url)?)
}

/// The first of the configured `names` for which the certificate is not valid.
pub(crate) fn uncovered_name<'a>(certificate: &Certificate, names: &'a [String]) -> Option<&'a String> {
    names.iter().find(|name| certificate.covers(name) == Some(false))
}

/// Lets the server vouch for its certificate to peers and leaves. A leaf has neither.
pub(super) fn vouch(certificate: &Certificate, config: &Config) {
    if config.origin.is_some() {
        return;
    }

    // A full disk must not keep the server from starting.
    let keys = config.cluster.as_ref().map(|cluster| &cluster.keys);
    if let Err(error) = certificate.vouch_under(keys, &config.data_dir) {
        tracing::warn!(target: LOG_TARGET, "leaves with an earlier `cluster_pin` may not trust this server: {error}");
    }
}

/// The configured names under which clients reach this server.
pub(super) fn public_names(settings: &Settings) -> Vec<String> {
    let mut names = settings.certificate_names.clone();
    names.extend(settings.config.url.as_deref().and_then(url_host));
    names
}

/// Reloads changed files, reports a renewed certificate that clients would refuse, and warns daily before expiry.
pub(super) async fn watch_certificate(certificate: Arc<Certificate>, mut names: Vec<String>, data_dir: PathBuf) {
    // The start warns of the other names. A proxy or ACME may have the certificate for them.
    names.retain(|name| certificate.covers(name) == Some(true));

    record_presented(&certificate, &data_dir);
    let mut ticks = tokio::time::interval(CERTIFICATE_POLL);
    let mut warned: Option<tokio::time::Instant> = None;
    loop {
        ticks.tick().await;
        match tokio::task::block_in_place(|| certificate.renew()) {
            Ok(None) => {}
            Ok(Some(Identity { fingerprint, .. })) => {
                warned = None;
                record_presented(&certificate, &data_dir);
                tracing::info!(target: LOG_TARGET, certificate = %certificate.file().display(), fingerprint, "reloaded the certificate");
            }
            Err(error) => tracing::error!(target: LOG_TARGET, "cannot reload the certificate: {error}"),
        }

        let now_s = u64::try_from(wall().0 / 1_000).unwrap_or_default();
        let problem = find_problem(&certificate, &names, now_s);
        if certificate.report(Supplier::Renewal, Condition { awaited: None, problem: problem.clone() })
            && let Some(Problem { message, .. }) = problem
        {
            tracing::warn!(target: LOG_TARGET, "{message}");
        }

        let Some(left) = certificate.identity().left(now_s).filter(|left| *left < WARNED_BEFORE) else { continue };
        if warned.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            warned = Some(tokio::time::Instant::now());
            warn_of_expiry(&certificate, left);
        }
    }
}

fn record_presented(certificate: &Certificate, data_dir: &Path) {
    // Without the copy, as on a full disk, commands still trust what `cert_file` holds.
    if let Err(error) = tokio::task::block_in_place(|| certificate.record_presented(data_dir)) {
        tracing::debug!(target: LOG_TARGET, %error, "cannot record the presented certificate");
    }
}

fn find_problem(certificate: &Certificate, names: &[String], now_s: u64) -> Option<Problem> {
    let reason = match uncovered_name(certificate, names) {
        Some(name) => format!("no longer covers {name}"),
        None if certificate.is_early(now_s) => "is not valid yet".to_owned(),
        None => return None,
    };
    Some(Problem {
        message: format!("clients refuse the certificate in {}, because it {reason}", certificate.file().display()),
        remedy: "replace the files; the server needs no restart",
    })
}

fn warn_of_expiry(certificate: &Certificate, left: Duration) {
    let file = certificate.file().display();
    if left.is_zero() {
        tracing::error!(target: LOG_TARGET, certificate = %file, "the certificate has expired: clients refuse it; replace its files (no restart needed)");
    } else {
        let days = left.as_secs() / (24 * 3_600);
        tracing::warn!(target: LOG_TARGET, certificate = %file, days, "the certificate expires soon: replace its files (no restart needed)");
    }
}

/// Sets up TLS for the API. A new self-signed certificate covers every name of this server that the settings reveal.
pub(super) fn set_up_tls(settings: &Settings) -> Result<Option<ServerTls>, TlsError> {
    let config = &settings.config;
    let Some(tls) = &config.tls else { return Ok(None) };
    let mut names = vec![config::host_name(), config.listen.host().to_owned()];
    names.extend(config.url.as_deref().and_then(url_host));
    let advertised = config.cluster.iter().flat_map(|cluster| &cluster.advertise_addr);
    names.extend(advertised.map(|endpoint| endpoint.host().host().to_owned()));
    names.extend_from_slice(&settings.certificate_names);

    let tls = tls::server_tls(tls, &config.data_dir, &names)?;
    vouch(&tls.certificate, config);
    if !config.shared_certificate
        && let Some(name) = uncovered_name(&tls.certificate, &settings.certificate_names)
    {
        tracing::warn!(target: LOG_TARGET, name, "the certificate lacks one of `names`: delete a self-signed certificate and its key to regenerate them");
    }

    let Identity { fingerprint, .. } = tls.certificate.identity();
    tracing::info!(target: LOG_TARGET, certificate = %tls.certificate.file().display(), fingerprint, "TLS");
    Ok(Some(tls))
}
