//! Reads `[server.origin]`, which makes a server a leaf.

use std::path::Path;
use std::time::Duration;

use knot_domain::accounts::Secret;
use knot_domain::leaves::{Selection, ZONE};
use knot_node::tls::{ClusterPin, Trust};
use knot_node::websocket::OriginUrl;

use super::error::ConfigError;
use super::parse_duration;
use super::raw::RawSettings;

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
    /// Also trusts every certificate that a server of the cluster with this pin vouches for.
    pub cluster_pin: Option<ClusterPin>,
    /// How long logins work after the last contact with the cluster.
    pub offline_login: Duration,
}

/// Returns `None` if no cluster server is given.
pub(super) fn read(
    settings: &RawSettings<'_>,
    home: Option<&Path>,
    warnings: &mut Vec<String>,
) -> Result<Option<OriginConfig>, ConfigError> {
    let ca_file = settings.file("server.origin.tls.ca_file", home)?;
    let Some(server) = settings.get(SERVER) else {
        settings.ensure_section_unset("server.origin.", "needs `server` in [server.origin]: a cluster server's URL")?;
        return Ok(None);
    };

    let server: OriginUrl = server.check(str::parse)?;
    if super::cluster::has_keys(settings) {
        let why = "a leaf cannot be a cluster member: remove [server.origin] or [server.cluster]";
        return Err(settings.refuse(SERVER, why));
    }
    let Some(token) = settings.get("server.origin.token") else {
        return Err(settings.refuse(SERVER, "needs `token`: create one on the cluster's page API Tokens"));
    };

    if !server.is_tls && !server.at.host.is_loopback() {
        warnings.push(format!("{server} is not encrypted and exposes the token and your password: use https://"));
    }
    if settings.text("server.zone", |zone| Ok(zone.to_owned()))?.is_some_and(|zone| zone != ZONE) {
        warnings.push(format!("`zone` is ignored: every leaf is in the zone `{ZONE}`"));
    }

    let patterns = settings.texts(COLLECTIONS, |text| Ok(text.to_owned()))?.unwrap_or_default();
    let pins = settings.texts("server.origin.tls.pins", super::pin)?.unwrap_or_default();
    Ok(Some(OriginConfig {
        server,
        token: token.check(api_token)?,
        collections: Selection::new(patterns).map_err(|error| settings.refuse(COLLECTIONS, &error.to_string()))?,
        trust: Trust { ca_file, pins, skip_verify: false },
        cluster_pin: settings.get("server.origin.tls.cluster_pin").map(|pin| pin.check(str::parse)).transpose()?,
        offline_login: settings.duration("server.origin.offline_login", parse_duration)?.unwrap_or(OFFLINE_LOGIN),
    }))
}

fn api_token(text: &str) -> Result<Secret, String> {
    let text = text.trim();
    let is_valid = (1..=TOKEN_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
    if is_valid { Ok(Secret::new(text)) } else { Err("is not an API token: copy it again".to_owned()) }
}
