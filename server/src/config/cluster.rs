//! Reads `[server.cluster]`. A server is a member of a cluster if it has a cluster key.

use std::path::{Path, PathBuf};

use knot_engine::membership::ADDRESSES_MAX;

use super::raw::RawSettings;
use super::{
    CLUSTER_PORT, ClusterConfig, ClusterKey, ConfigError, Endpoint, FAILED_RETENTION, HostPort, KEYS_MAX, KeyRing,
    Trust, file_path, first_address, keys, node_name, parse_duration, pin, reach,
};

const ADVERTISE_ADDR: &str = "server.cluster.advertise_addr";
const BIND_ADDR: &str = "server.cluster.bind_addr";
const PEERS: &str = "server.cluster.peers";
const KEY: &str = "server.cluster.key";
const KEYS: &str = "server.cluster.keys";
const KEY_FILE: &str = "server.cluster.key_file";
const SKIP_VERIFY: &str = "server.cluster.tls.skip_verify";

/// Returns `None` for a server without a cluster key. `listen` is the address of the HTTP API.
pub(super) fn read(
    settings: &RawSettings<'_>,
    listen: &HostPort,
    home: Option<&Path>,
    warnings: &mut Vec<String>,
) -> Result<Option<ClusterConfig>, ConfigError> {
    let ca_file = settings.file("server.cluster.tls.ca_file", home)?;
    let Some(keys) = read_keys(settings, home)? else {
        ensure_no_addresses(settings)?;
        return Ok(None);
    };

    let advertise_addr = read_advertised(settings, listen, warnings)?;
    let trust = read_trust(settings, ca_file)?;
    let peers = match settings.get(PEERS) {
        Some(raw) => raw.check_each(str::parse::<Endpoint>)?,
        None => Vec::new(),
    };
    let bind_addr = read_bind_addr(settings, &advertise_addr, &peers)?;
    warnings.extend(reach::warnings(&advertise_addr, bind_addr.as_ref(), &peers));

    Ok(Some(ClusterConfig {
        name: settings.text("server.cluster.name", node_name)?.unwrap_or_else(|| "knot".to_owned()),
        bind_addr,
        advertise_addr,
        keys,
        peers,
        trust,
        compression: settings.flag("server.cluster.compression")?.unwrap_or(true),
        failed_retention: settings
            .duration("server.cluster.failed_retention", parse_duration)?
            .unwrap_or(FAILED_RETENTION),
        allow_leaf_nodes: settings.flag("server.cluster.allow_leaf_nodes")?.unwrap_or(true),
    }))
}

/// Refuses cluster addresses on a server without a key, which would otherwise run alone without notice.
fn ensure_no_addresses(settings: &RawSettings<'_>) -> Result<(), ConfigError> {
    const NEEDS_KEY: &str =
        "needs the cluster's `key` in [server.cluster]: generate one with `knot genkey` and use it on every server";
    for path in [PEERS, BIND_ADDR, ADVERTISE_ADDR] {
        if settings.is_set(path) {
            return Err(settings.refuse(path, NEEDS_KEY));
        }
    }
    Ok(())
}

/// Whether any of the settings that make this server a member is given.
pub(super) fn has_keys(settings: &RawSettings<'_>) -> bool {
    [KEY, KEYS, KEY_FILE].into_iter().any(|name| settings.is_set(name))
}

/// Reads the keys from whichever of `key_file`, `key` and `keys` is given.
fn read_keys(settings: &RawSettings<'_>, home: Option<&Path>) -> Result<Option<KeyRing>, ConfigError> {
    if let Some(file) = settings.get(KEY_FILE) {
        if settings.is_set(KEY) || settings.is_set(KEYS) {
            return Err(settings.refuse(KEY_FILE, "conflicts with `key` and `keys`: set only one"));
        }
        return file.check(|text| keys::read_file(&file_path(text, home)?)).map(Some);
    }

    if let Some(key) = settings.get(KEY) {
        if settings.is_set(KEYS) {
            return Err(settings.refuse(KEYS, "conflicts with `key`: set only one; use `keys` during a rotation"));
        }
        return Ok(Some(key.check(parse_key)?.into()));
    }

    let Some(list) = settings.get(KEYS) else { return Ok(None) };
    let keys = list.check_each(parse_key)?;
    if keys.len() > KEYS_MAX {
        return Err(settings.refuse(KEYS, &format!("holds more than {KEYS_MAX} keys")));
    }
    let mut keys = keys.into_iter();
    let primary = keys.next().ok_or_else(|| settings.refuse(KEYS, "is empty; `knot genkey` prints a key"))?;
    Ok(Some(KeyRing::new(primary, keys)))
}

fn parse_key(text: &str) -> Result<ClusterKey, String> {
    ClusterKey::new(text).map_err(|error| error.to_string())
}

fn read_advertised(
    settings: &RawSettings<'_>,
    listen: &HostPort,
    warnings: &mut Vec<String>,
) -> Result<Vec<Endpoint>, ConfigError> {
    let Some(raw) = settings.get(ADVERTISE_ADDR) else { return Ok(Vec::new()) };
    let advertised = raw.check_each(reach::advertised)?;
    if advertised.len() > ADDRESSES_MAX {
        return Err(settings.refuse(ADVERTISE_ADDR, &format!("names more than {ADDRESSES_MAX} addresses")));
    }

    // The WebSockets of peers arrive on the port of the HTTP API.
    if listen.is_loopback()
        && let Some(url) = advertised.iter().find(|endpoint| endpoint.websocket().is_some())
    {
        warnings.push(format!(
            "{url} is advertised, but the API listens on {listen} only; run a local proxy or set `listen` in [server]"
        ));
    }
    Ok(advertised)
}

fn read_trust(settings: &RawSettings<'_>, ca_file: Option<PathBuf>) -> Result<Trust, ConfigError> {
    let pins = settings.texts("server.cluster.tls.pins", pin)?.unwrap_or_default();
    let skip_verify = settings.flag(SKIP_VERIFY)?.unwrap_or(false);
    if skip_verify && (ca_file.is_some() || !pins.is_empty()) {
        return Err(settings.refuse(SKIP_VERIFY, "conflicts with `ca_file` and `pins`: remove one or the other"));
    }
    Ok(Trust { ca_file, pins, skip_verify })
}

/// Where to bind TCP and UDP. By default, a server that advertises only WebSockets binds neither.
fn read_bind_addr(
    settings: &RawSettings<'_>,
    advertised: &[Endpoint],
    peers: &[Endpoint],
) -> Result<Option<HostPort>, ConfigError> {
    if let Some(raw) = settings.get(BIND_ADDR) {
        return raw.check(|text| HostPort::parse_local(text, CLUSTER_PORT)).map(Some);
    }

    let only_websockets = !advertised.is_empty() && advertised.iter().all(|endpoint| endpoint.websocket().is_some());
    if only_websockets {
        return Ok(None);
    }
    Ok(Some(reach::default_bind_addr(&[advertised, peers].concat(), first_address())))
}
