//! Reads `[server.oidc]`, which turns on single sign-on with an OpenID Connect provider.

use std::path::Path;
use std::time::Duration;

use knot_domain::accounts::{Destination, SESSION_MS, SignOnSettings};
use knot_node::address::HostPort;
use knot_oidc::{Registration, Url};

use super::error::ConfigError;
use super::raw::{Raw, RawSettings};
use super::{Config, parse_duration};

const ISSUER: &str = "server.oidc.issuer";
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3_600);
const SESSION_LIFETIME_MAX: Duration = Duration::from_millis(SESSION_MS.unsigned_abs());
const TOKEN_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(365 * 86_400);

/// Returns `None` if no issuer is given.
pub(super) fn read(
    given: &RawSettings<'_>,
    config: &Config,
    home: Option<&Path>,
) -> Result<Option<SignOnSettings>, ConfigError> {
    let Some(issuer) = given.get(ISSUER) else {
        given.ensure_section_unset("server.oidc.", "needs `issuer` in [server.oidc]")?;
        return Ok(None);
    };
    if config.origin.is_some() {
        return Err(given.refuse(ISSUER, "is not available on a leaf: use `knot leaf connect --sso`"));
    }

    let roles = read_mappings(given, "server.oidc.roles")?;
    let groups = read_mappings(given, "server.oidc.groups")?;
    if roles.is_empty() && groups.is_empty() {
        return Err(given.refuse(ISSUER, "needs `roles` or `groups`, which say who may log in"));
    }

    let registration = read_registration(given, issuer)?;
    let url = read_url(given, config)?;
    let session_lifetime = given
        .duration("server.oidc.session_lifetime", |text| lifetime(text, SESSION_LIFETIME_MAX))?
        .unwrap_or(SESSION_LIFETIME);
    let token_lifetime = given
        .duration("server.oidc.token_lifetime", |text| lifetime(text, TOKEN_LIFETIME_MAX))?
        .unwrap_or(TOKEN_LIFETIME.max(session_lifetime));

    Ok(Some(SignOnSettings {
        registration,
        ca_file: given.file("server.oidc.ca_file", home)?,
        name: given.text("server.oidc.name", non_empty)?.unwrap_or_else(|| "single sign-on".to_owned()),
        url,
        applications: given.texts("server.oidc.applications", application)?.unwrap_or_default(),
        roles,
        groups,
        session_lifetime: session_lifetime.min(token_lifetime),
        token_lifetime,
        checks_second_factor: given.flag("server.oidc.checks_second_factor")?.unwrap_or(false),
    }))
}

/// Reads the table of roles or of groups, as pairs of a claim's value and a name.
fn read_mappings(given: &RawSettings<'_>, path: &str) -> Result<Vec<(String, String)>, ConfigError> {
    let Some(table) = given.get(path) else { return Ok(Vec::new()) };
    Ok(table.check_each(mapping)?.concat())
}

/// Reads how knot is registered at the provider.
fn read_registration(given: &RawSettings<'_>, issuer: &Raw<'_>) -> Result<Registration, ConfigError> {
    let scopes = given.texts("server.oidc.scopes", non_empty)?;
    Ok(Registration {
        issuer: issuer.check(issuer_url)?,
        client_id: given
            .text("server.oidc.client_id", non_empty)?
            .ok_or_else(|| given.refuse(ISSUER, "needs `client_id`"))?,
        client_secret: given.text("server.oidc.client_secret", non_empty)?,
        scopes: scopes.unwrap_or_else(|| vec!["profile".to_owned(), "email".to_owned()]),
        claim: given.text("server.oidc.claim", non_empty)?.unwrap_or_else(|| "groups".to_owned()),
    })
}

/// Reads the origin to which the provider sends browsers back. It defaults to the server's URL.
fn read_url(given: &RawSettings<'_>, config: &Config) -> Result<String, ConfigError> {
    if let Some(url) = given.text("server.oidc.url", origin)? {
        return Ok(url);
    }

    // A wildcard address does not tell under which name browsers reach this server.
    let knows_own_url = config.url.is_some() || !config.listen.is_unspecified();
    if knows_own_url && let Ok(url) = origin(&config.url_at("localhost")) {
        return Ok(url);
    }
    Err(given.refuse(ISSUER, "needs `url`: the address at which browsers reach knot"))
}

fn non_empty(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.is_empty() { Err("it is empty".to_owned()) } else { Ok(text.to_owned()) }
}

/// Parses `VALUE=NAME, NAME`. It splits at the last `=`, because the value may be an LDAP name such as `cn=ops,dc=com`.
fn mapping(text: &str) -> Result<Vec<(String, String)>, String> {
    let (value, names) = text.rsplit_once('=').ok_or_else(|| format!("write `{text}` as VALUE=NAME"))?;
    names.split(',').map(|name| Ok((non_empty(value)?, non_empty(name)?))).collect()
}

/// Requires HTTPS, except on loopback, because codes and secrets travel to these URLs.
fn secure_url(text: &str) -> Result<Url, String> {
    let url = Url::parse(text.trim()).map_err(|error| format!("`{text}` is not a URL: {error}"))?;
    let is_loopback = url.host_str().is_some_and(|host| HostPort::new(host.trim_matches(['[', ']']), 0).is_loopback());
    let is_secure = url.scheme() == "https" || url.scheme() == "http" && is_loopback;
    if is_secure { Ok(url) } else { Err(format!("`{text}` needs https://, unless it is on this machine")) }
}

/// Validates the issuer but keeps it as written, because a final slash makes another issuer.
fn issuer_url(text: &str) -> Result<String, String> {
    if secure_url(text)?.path().contains("/.well-known/") {
        return Err("omit `/.well-known/openid-configuration`".to_owned());
    }
    non_empty(text)
}

fn origin(text: &str) -> Result<String, String> {
    let url = secure_url(text)?;
    if url.path() != "/" {
        return Err(format!("`{text}` has a path: omit it"));
    }
    Ok(url.origin().ascii_serialization())
}

/// Normalizes the URL of an application to the form that a browser reports.
fn application(text: &str) -> Result<String, String> {
    let url = String::from(secure_url(text)?);
    if url.contains(['#', '*']) || url.len() > Destination::BYTES_MAX {
        return Err(format!("`{text}` must be an exact URL of at most {} bytes, without `#`", Destination::BYTES_MAX));
    }
    Ok(url)
}

fn lifetime(text: &str, max: Duration) -> Result<Duration, String> {
    let lifetime = parse_duration(text)?;
    if !(Duration::from_secs(1)..=max).contains(&lifetime) {
        return Err(format!("`{text}` is out of range: write \"1s\" to \"{}d\"", max.as_secs() / 86_400));
    }
    Ok(lifetime)
}
