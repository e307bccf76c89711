//! Reads the keys that concern spaces: `[server.spaces]`, `[server.nomad]`, and the values that templates see.

pub(crate) mod nomad;

use std::path::{Path, PathBuf};

use knot_domain::accounts::time_zones;
use knot_domain::nearest::nearest;
use knot_domain::spaces::inside::StreamLimits;
use knot_domain::spaces::runtime::subnets::NetworkRange;
use knot_domain::spaces::{self, ServerVariables, Sockets};

use self::nomad::NomadSettings;
use super::raw::RawSettings;
use super::settings::COUNTS;
use super::{Config, ConfigError};

/// Each stream is one of the API's 1,024 connections, of which one address gets 768.
const STREAM_COUNTS: std::ops::RangeInclusive<u32> = 1..=512;

/// The settings of spaces that [`Config`] has no field for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SpaceSettings {
    pub(crate) nomad: Option<NomadSettings>,
    pub(crate) network_range: NetworkRange,
    pub(crate) stream_limits: StreamLimits,
}

impl SpaceSettings {
    pub(super) fn read(given: &RawSettings<'_>, config: &Config, home: Option<&Path>) -> Result<Self, ConfigError> {
        Ok(Self {
            nomad: nomad::read(given, config, home)?,
            network_range: match given.get("server.spaces.network_range") {
                Some(raw) => raw.check(NetworkRange::parse)?,
                None => NetworkRange::default(),
            },
            stream_limits: read_stream_limits(given)?,
        })
    }

    /// Each key, and whether it differs from its default.
    pub(super) fn keys(&self) -> [(&'static str, bool); 6] {
        // Without `..`, a new field fails to compile until it is listed here.
        let Self { nomad, network_range, stream_limits } = self;
        let defaults = StreamLimits::default();
        [
            ("max_streams", stream_limits.streams != defaults.streams),
            ("user_streams", stream_limits.user_streams != defaults.user_streams),
            ("max_connections", stream_limits.connections != defaults.connections),
            ("space_connections", stream_limits.space_connections != defaults.space_connections),
            ("nomad", nomad.is_some()),
            ("network_range", *network_range != NetworkRange::default()),
        ]
    }
}

/// Reads where the server looks for a container runtime.
pub(super) fn read_sockets(given: &RawSettings<'_>) -> Result<Sockets, ConfigError> {
    match given.get("server.spaces.runtime") {
        Some(raw) => raw.check(sockets),
        None => Ok(Sockets::Usual),
    }
}

/// Reads the values that templates see under `.server`.
pub(super) fn read_server_variables(given: &RawSettings<'_>) -> Result<ServerVariables, ConfigError> {
    let mut variables = ServerVariables::default();
    if let Some(raw) = given.get("server.timezone") {
        variables.timezone = raw.check(time_zone)?;
    }
    if let Some(raw) = given.get("server.wildcard_domain") {
        variables.wildcard_domain = raw.check(spaces::wildcard_domain)?;
    }
    if let Some(raw) = given.get("server.base_image.registry_url") {
        variables.base_image_registry = raw.check(spaces::base_image_registry)?;
    }
    Ok(variables)
}

/// Warns if no time zone is given, and that of the machine is unknown.
pub(super) fn time_zone_warning(given: &RawSettings<'_>) -> Option<String> {
    if given.get("server.timezone").is_some() {
        return None;
    }
    let why = spaces::time_zone::of_machine().err()?;
    Some(format!("cannot tell the time zone ({why}), so schedules run in UTC: set `timezone` in [server]"))
}

fn read_stream_limits(given: &RawSettings<'_>) -> Result<StreamLimits, ConfigError> {
    let mut limits = StreamLimits::default();
    for (limit, key, range) in [
        (&mut limits.streams, "server.spaces.max_streams", STREAM_COUNTS),
        (&mut limits.user_streams, "server.spaces.user_streams", STREAM_COUNTS),
        (&mut limits.connections, "server.spaces.max_connections", COUNTS),
        (&mut limits.space_connections, "server.spaces.space_connections", COUNTS),
    ] {
        if let Some(number) = given.number(key, range)? {
            *limit = number as usize;
        }
    }
    Ok(limits)
}

fn time_zone(text: &str) -> Result<String, String> {
    let name = text.replace(' ', "_");
    let found = time_zones().find(|zone| zone.eq_ignore_ascii_case(&name));
    found.map(str::to_owned).ok_or_else(|| {
        let near = nearest(&name, time_zones()).unwrap_or("Europe/Berlin");
        format!("there is no time zone `{text}`: write a name of the IANA database, such as {near}")
    })
}

fn sockets(text: &str) -> Result<Sockets, String> {
    match text.strip_prefix("unix://").unwrap_or(text) {
        "auto" => Ok(Sockets::Usual),
        "none" => Ok(Sockets::None),
        path if path.starts_with('/') => Ok(Sockets::At(PathBuf::from(path))),
        _ => Err(format!("`{text}` is not \"auto\", \"none\" or the path of a socket such as /run/podman/podman.sock")),
    }
}
