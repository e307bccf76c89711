//! The options with which a command chooses its servers, its token and the certificates that it trusts.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use knot_node::storage::{ADMIN_TOKEN_FILE, NODE_KEY_FILE};
use knot_node::tls::{CERT_FILE, PRESENTED_FILE, is_stream};

use super::error::ClientError;
use crate::cli::connect::{Endpoint, LocalRouting};
use crate::cli::error::CliError;
use crate::cli::local::Local;
use crate::cli::sessions::{LastLogin, path_variable, saved_session};

/// Connection options.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Server")]
pub struct ClientArgs {
    /// Server URL, or several of one cluster separated by commas [default: from the local configuration]
    #[arg(long, env = "KNOT_SERVER", value_name = "URL")]
    pub server: Option<String>,
    /// The token [default: <data_dir>/admin.token]
    #[arg(long, env = "KNOT_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Data folder of the local server
    #[arg(long, value_name = "PATH")]
    pub data_dir: Option<PathBuf>,
    /// Configuration file of the local server
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Extra PEM certificate to trust, besides the system's and <data_dir>/cert.pem
    #[arg(long, env = "KNOT_CACERT", value_name = "FILE", value_parser = path_or_nothing())]
    pub cacert: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

impl ClientArgs {
    pub(in crate::cli) fn ensure_one_server(&self) -> Result<(), ClientError> {
        match &self.or_last_login().server {
            Some(urls) if Endpoint::parse_list(urls)?.len() > 1 => Err(ClientError::SeveralServers),
            Some(_) | None => Ok(()),
        }
    }

    /// The servers to use, and how to reach them. Call it on the result of [`ClientArgs::given`].
    pub(in crate::cli) fn routing(&self, local: &Local) -> Result<LocalRouting, ClientError> {
        let mut endpoints = Endpoint::parse_list(self.server.as_ref().unwrap_or(&local.url))?;
        for endpoint in &mut endpoints {
            if self.server.is_none() {
                endpoint.local = local.listen.clone();
                endpoint.uses_proxies = false;
            }
            if endpoint.is_local() {
                endpoint.own_certificate = local.certificate.clone();
            }
        }

        let mut trusted: Vec<PathBuf> = self.cacert.iter().cloned().collect();
        if endpoints.iter().any(|endpoint| endpoint.tls) {
            let own = [CERT_FILE, PRESENTED_FILE].map(|name| local.data_dir.join(name));
            trusted.extend(own.into_iter().filter(|file| file.is_file()));
        }
        Ok(LocalRouting { endpoints, trusted })
    }

    /// Like [`ClientArgs::given`], but names the servers of the latest login if nothing else selects a server: no
    /// option, no leaf or data folder on this machine, and no session at the local address.
    pub(in crate::cli) fn or_last_login(&self) -> Self {
        let given = self.given();
        let Some(last) = LastLogin::read() else { return given };
        if given.selects_server() || !Local::from_args(&given).is_ok_and(|local| is_unused(&local)) {
            return given;
        }
        Self { server: Some(last.urls.join(",")), cacert: given.cacert.clone().or(last.cacert), ..given }
    }

    /// Whether an option or a variable shows which server the user means.
    fn selects_server(&self) -> bool {
        self.server.is_some()
            || self.token.is_some()
            || self.data_dir.is_some()
            || self.config.is_some()
            || path_variable("KNOT_CONFIG").is_some()
            || path_variable("KNOT_DATA_DIR").is_some()
    }

    /// Returns a copy in which empty values, as from `KNOT_SERVER=`, are unset.
    pub(in crate::cli) fn given(&self) -> Self {
        let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        Self {
            server: given(&self.server),
            token: given(&self.token),
            cacert: self.cacert.clone().filter(|path| !path.as_os_str().is_empty()),
            ..self.clone()
        }
    }
}

/// Fails unless a later process can read `--cacert` too. Call it before you save that path.
pub(in crate::cli) fn ensure_lasting(cacert: Option<&Path>) -> Result<(), CliError> {
    if cacert.is_some_and(is_stream) {
        return Err(CliError::Usage("this command saves the path of --cacert, so it must name a file".to_owned()));
    }
    Ok(())
}

/// Whether this machine has no leaf, no data folder, and no session at the local address.
fn is_unused(local: &Local) -> bool {
    let is_absent = |file: &str| matches!(local.data_dir.join(file).try_exists(), Ok(false));
    !local.is_leaf && is_absent(NODE_KEY_FILE) && is_absent(ADMIN_TOKEN_FILE) && saved_session(&local.url).is_none()
}

/// Unlike clap's own parser of paths, this accepts an empty variable.
fn path_or_nothing() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}
