//! Reads `[server.nomad]`, which lets a Nomad agent run this server's spaces.

use std::path::{Path, PathBuf};
use std::time::Duration;

use knot_domain::accounts::Secret;
use knot_domain::spaces::Sockets;
use knot_oidc::Url;

use crate::config::error::ConfigError;
use crate::config::raw::RawSettings;
use crate::config::{Config, parse_duration};

const ADDRESS: &str = "server.nomad.addr";
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const PLACEMENT_TIMEOUT_MAX: Duration = Duration::from_mins(30);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NomadSettings {
    pub(crate) url: Url,
    pub(crate) token: Option<Secret>,
    pub(crate) namespace: String,
    pub(crate) placement_timeout: Duration,
    pub(crate) ca_file: Option<PathBuf>,
    /// The files of a client certificate and its key.
    pub(crate) identity: Option<(PathBuf, PathBuf)>,
}

/// Returns `None` if no agent is given.
pub(super) fn read(
    given: &RawSettings<'_>,
    config: &Config,
    home: Option<&Path>,
) -> Result<Option<NomadSettings>, ConfigError> {
    let Some(address) = given.get(ADDRESS) else {
        given.ensure_section_unset("server.nomad.", "needs `addr` in [server.nomad]")?;
        return Ok(None);
    };
    if matches!(config.spaces, Sockets::At(_)) {
        return Err(given.refuse(ADDRESS, "replaces `runtime` in [server.spaces]: remove one of the two"));
    }

    let certificate = given.file("server.nomad.cert_file", home)?;
    let key = given.file("server.nomad.key_file", home)?;
    if certificate.is_some() != key.is_some() {
        return Err(given.refuse(ADDRESS, "needs both `cert_file` and `key_file`, or neither"));
    }

    Ok(Some(NomadSettings {
        url: address.check(url)?,
        token: given.text("server.nomad.token", word)?.filter(|token| !token.is_empty()).map(Secret::new),
        namespace: given
            .text("server.nomad.namespace", word)?
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| "default".to_owned()),
        placement_timeout: given
            .duration("server.nomad.placement_timeout", placement_timeout)?
            .unwrap_or(PLACEMENT_TIMEOUT),
        ca_file: given.file("server.nomad.ca_file", home)?,
        identity: certificate.zip(key),
    }))
}

/// Accepts only a scheme, a host and a port.
fn url(text: &str) -> Result<Url, String> {
    let is_origin = |url: &Url| url.as_str() == url.origin().ascii_serialization() + "/";
    let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https") && is_origin(url));
    url.ok_or_else(|| format!("`{text}` is not the URL of an agent, such as http://127.0.0.1:4646"))
}

fn word(text: &str) -> Result<String, String> {
    let word = text.trim();
    if !word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Err("it may have only letters, digits, '-', '_' and '.'".to_owned());
    }
    Ok(word.to_owned())
}

fn placement_timeout(text: &str) -> Result<Duration, String> {
    let limit = parse_duration(text)?;
    if !(Duration::from_secs(1)..=PLACEMENT_TIMEOUT_MAX).contains(&limit) {
        return Err(format!("`{text}` is out of range: write \"1s\" to \"30m\""));
    }
    Ok(limit)
}
