//! Locates the local server from its configuration.

use std::net::{Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};

use knot_node::storage::{SecretError, read_admin_token};
use knot_node::tls::CERT_FILE;

use super::client::{ClientArgs, ClientError};
use super::connect::Endpoint;
use crate::config::{Config, HostPort, Settings, TlsConfig};

/// The server that this machine's configuration describes. It need not exist.
#[derive(Debug)]
pub(super) struct Local {
    pub(super) url: String,
    /// The address to try first, because the host in `url` may be unreachable from this machine.
    pub(super) listen: Option<HostPort>,
    pub(super) data_dir: PathBuf,
    pub(super) certificate: Option<PathBuf>,
    pub(super) is_leaf: bool,
    /// Why the defaults were used in place of the configuration.
    pub(super) config_error: Option<String>,
}

impl Local {
    /// With `--server`, ignores an invalid configuration unless `--config` names it.
    pub(super) fn from_args(args: &ClientArgs) -> Result<Self, ClientError> {
        let (config, folder, config_error) = match Settings::load(args.config.as_deref()) {
            Ok(loaded) => (loaded.config, loaded.source.and_then(|path| Some(path.parent()?.to_owned())), None),
            Err(error) if args.config.is_none() && args.server.is_some() => {
                let defaults = Settings::parse(None, &std::collections::BTreeMap::new(), "localhost")?.config;
                (defaults, None, Some(error.to_string()))
            }
            Err(error) => return Err(error.into()),
        };

        let data_dir = args.data_dir.clone().unwrap_or_else(|| resolve_path(&config.data_dir, folder.as_deref()));
        let certificate = match &config.tls {
            Some(TlsConfig::Files { cert, .. }) => Some(resolve_path(cert, folder.as_deref())),
            // The cluster's certificate need not cover the address that this server listens on.
            Some(TlsConfig::SelfSigned) if config.shared_certificate => Some(data_dir.join(CERT_FILE)),
            Some(TlsConfig::SelfSigned) | None => None,
        };
        let listen = config.tls.is_some().then(|| reachable(&config.listen));

        Ok(Self {
            url: local_url(&config),
            listen,
            data_dir,
            certificate,
            is_leaf: config.origin.is_some(),
            config_error,
        })
    }

    /// Reads the admin token, if it may be sent to `endpoint`.
    pub(super) fn admin_token_for(
        &self,
        args: &ClientArgs,
        endpoint: &Endpoint,
    ) -> Result<Option<String>, SecretError> {
        if may_receive_admin_token(args, endpoint) { read_admin_token(&self.data_dir) } else { Ok(None) }
    }
}

/// The admin token goes to a remote server only with an explicit folder or configuration.
fn may_receive_admin_token(args: &ClientArgs, endpoint: &Endpoint) -> bool {
    args.server.is_none() || args.data_dir.is_some() || args.config.is_some() || endpoint.is_local()
}

/// Looks for a relative path in the working directory, and then in the configuration's `folder`, where the server has
/// probably started.
fn resolve_path(path: &Path, folder: Option<&Path>) -> PathBuf {
    let Some(folder) = folder else { return path.to_owned() };
    let beside = folder.join(path);
    if !path.exists() && beside.exists() { beside } else { path.to_owned() }
}

/// A custom certificate covers the configured URL, a self-signed one covers loopback.
fn local_url(config: &Config) -> String {
    match (&config.url, &config.tls) {
        (Some(url), Some(TlsConfig::Files { .. })) => url.clone(),
        _ => {
            let scheme = if config.tls.is_some() { "https" } else { "http" };
            format!("{scheme}://{}", reachable(&config.listen))
        }
    }
}

/// Replaces a wildcard address with loopback. A server on `[::]` also accepts IPv4.
fn reachable(listen: &HostPort) -> HostPort {
    match listen.ip() {
        Some(ip) if ip.is_unspecified() && ip.is_ipv6() && has_ipv6_loopback() => HostPort::new("::1", listen.port()),
        Some(ip) if ip.is_unspecified() => HostPort::new("127.0.0.1", listen.port()),
        _ => listen.clone(),
    }
}

/// The kernel may lack IPv6, and containers often have it disabled.
fn has_ipv6_loopback() -> bool {
    UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_of_this_machine_is_not_sent_elsewhere_unasked() {
        let may = |args: ClientArgs| {
            let endpoint = Endpoint::parse(args.server.as_deref().unwrap_or("http://127.0.0.1:3000")).expect("valid");
            may_receive_admin_token(&args, &endpoint)
        };
        let at = |server: &str| ClientArgs { server: Some(server.to_owned()), ..ClientArgs::default() };
        assert!(may(ClientArgs::default()) && may(at("http://localhost:3000")) && may(at("https://[::1]:1")));
        assert!(!may(at("https://knot1.internal:3000")) && !may(at("http://127.0.0.1.example.org")));
        assert!(may(ClientArgs { data_dir: Some("data".into()), ..at("https://knot1.internal:3000") }));
    }

    #[test]
    fn this_machines_server_is_reached_on_loopback() {
        let url = |text: &str| {
            let config = Settings::parse(Some((Path::new("k"), text)), &std::collections::BTreeMap::new(), "box");
            local_url(&config.expect("valid").config)
        };
        assert_eq!(url(""), "http://127.0.0.1:3000");
        assert_eq!(url("[server]\nlisten = '0.0.0.0:3000'"), "https://127.0.0.1:3000");
        let loopback = if has_ipv6_loopback() { "[::1]" } else { "127.0.0.1" };
        assert_eq!(url("[server]\nlisten = '[::]:3000'"), format!("https://{loopback}:3000"));
        let own = "[server]\nlisten = ':3000'\nurl = 'https://k.internal'\n[server.tls]\ncert_file='c'\nkey_file='k'";
        assert_eq!(url(own), "https://k.internal");
    }

    #[test]
    fn relative_paths_are_found_beside_the_configuration() {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(dir.path().join("knot-data-here")).expect("made");
        let at = |path: &str| resolve_path(Path::new(path), Some(dir.path()));
        assert_eq!(at("knot-data-here"), dir.path().join("knot-data-here"));
        assert_eq!(at("nowhere"), Path::new("nowhere"));
    }
}
