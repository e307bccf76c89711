//! `[server.origin]`, which makes a server a leaf.

use std::path::PathBuf;
use std::time::Duration;

use knot_domain::accounts::Secret;
use knot_domain::leaves::{Selection, ZONE};
use knot_node::tls::Trust;
use knot_node::websocket::OriginUrl;

use super::error::ConfigError;
use super::parse_duration;
use super::raw::{RawSettings, is_set};
use super::settings::SETTINGS;

const OFFLINE_LOGIN: Duration = Duration::from_secs(14 * 24 * 3_600);
const TOKEN_BYTES_MAX: usize = 256;
const SERVER: &str = "server.origin.server";
const COLLECTIONS: &str = "server.origin.collections";

/// The settings of `[server.origin]`, which make this server a leaf.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OriginConfig {
    /// The URL of the preferred cluster server.
    pub server: OriginUrl,
    /// An API token of that cluster. The leaf acts as this token's user.
    pub token: Secret,
    /// The collections to sync; none by default.
    pub collections: Selection,
    /// How to verify the certificates of the cluster's servers.
    pub trust: Trust,
    /// Counted from the last contact with the cluster.
    pub offline_login: Duration,
}

pub(super) fn read(
    settings: &RawSettings<'_>,
    ca_file: Option<PathBuf>,
    warnings: &mut Vec<String>,
) -> Result<Option<OriginConfig>, ConfigError> {
    let Some(server) = settings.get(SERVER) else {
        let mut paths = SETTINGS.iter().map(|setting| setting.path);
        return match paths.find(|path| path.starts_with("server.origin.") && is_set(settings.get(path))) {
            Some(path) => Err(settings.incomplete(path, "needs `server` in [server.origin]: a cluster server's URL")),
            None => Ok(None),
        };
    };
    let server: OriginUrl = server.check(str::parse)?;
    if is_set(settings.get("server.cluster.key")) || is_set(settings.get("server.cluster.keys")) {
        let why = "a leaf cannot be a cluster member: remove [server.origin] or [server.cluster]";
        return Err(settings.incomplete(SERVER, why));
    }
    let Some(token) = settings.get("server.origin.token") else {
        return Err(settings.incomplete(SERVER, "needs `token`: create one on the cluster's page API Tokens"));
    };
    if !server.is_tls && !server.at.host.is_loopback() {
        warnings.push(format!("{server} is not encrypted and exposes the token and your password: use https://"));
    }
    if settings.get("server.zone").map(|raw| raw.check(|zone| Ok(zone != ZONE))).transpose()? == Some(true) {
        warnings.push(format!("`zone` is ignored: every leaf is in the zone `{ZONE}`"));
    }
    let patterns =
        settings.get(COLLECTIONS).map_or(Ok(Vec::new()), |raw| raw.check_each(|text| Ok(text.to_owned())))?;
    let pins = settings.get("server.origin.tls.pins").map_or(Ok(Vec::new()), |raw| raw.check_each(super::pin))?;
    let offline_login = settings.get("server.origin.offline_login");
    Ok(Some(OriginConfig {
        server,
        token: token.check(api_token)?,
        collections: Selection::new(patterns).map_err(|error| settings.incomplete(COLLECTIONS, &error.to_string()))?,
        trust: Trust { ca_file, pins, skip_verify: false },
        offline_login: offline_login.map_or(Ok(OFFLINE_LOGIN), |raw| raw.check(parse_duration))?,
    }))
}

fn api_token(text: &str) -> Result<Secret, String> {
    let text = text.trim();
    let is_valid = (1..=TOKEN_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid.then(|| Secret::new(text)).ok_or_else(|| "is not an API token: copy it again".to_owned())
}
