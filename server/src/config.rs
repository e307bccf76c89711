//! Parses and validates `knot.toml`. Environment variables override the file, and every error names its source.
//!
//! [`Settings::load`] is the entry point. `source` reads the file and the variables, `raw` checks the type of each
//! value, and the module of each section validates its values.

pub(crate) mod acme;
mod backup;
mod cluster;
mod cors;
mod error;
mod keys;
pub(crate) mod log;
mod oidc;
mod origin;
mod raw;
mod reach;
mod retention;
pub(crate) mod s3;
mod settings;
mod source;
pub(crate) mod spaces;
mod unknown_keys;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::IpNet;
use knot_domain::accounts::PasswordCost;
use knot_domain::leaves;
use knot_domain::spaces::{ServerVariables, Sockets};
use knot_engine::Retention;
use knot_engine::documents::{ZONE_BYTES_MAX, is_label};
pub use knot_engine::seal::{ClusterKey, KeyRing};
pub use knot_node::address::{CLUSTER_PORT, HTTP_PORT, HostPort, first_address};
pub use knot_node::endpoint::{Endpoint, WebSocketUrl};
pub use knot_node::tls::{TlsConfig, Trust};

pub use self::backup::BackupConfig;
pub use self::error::ConfigError;
pub(crate) use self::keys::replace as replace_file;
pub use self::keys::{ChangedKeys, KeyChange, KeyChangeError, change_keys};
pub use self::origin::OriginConfig;
use self::raw::RawSettings;
pub use self::retention::HISTORY;
pub use self::settings::{SETTINGS, Setting, Settings};
pub(crate) use self::source::read as read_file;
pub use self::source::{known_variables, unknown_variables};
#[expect(deprecated, reason = "keeps a released name at its path")]
pub use crate::compat::Loaded;
pub use knot_domain::durations::parse_duration;

/// The name of the configuration file that is searched for if no path is given.
pub const FILE_NAME: &str = "knot.toml";
/// Default retention of failed members (serf's `reconnect_timeout`).
pub const FAILED_RETENTION: Duration = Duration::from_secs(72 * 3600);
const NAME_BYTES_MAX: usize = 128;
const KEYS_MAX: usize = 8;
/// systemd kills a service 90 s after the stop signal.
const SHUTDOWN_DELAY_MAX: Duration = Duration::from_secs(60);

/// The main part of [`Settings`]. Programs write it as a struct literal, so it cannot gain fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Where the HTTP API listens; `127.0.0.1:3000` by default.
    pub listen: HostPort,
    /// The API's public URL.
    pub url: Option<String>,
    /// Selects the zone scope that this server replicates. Defaults to the host name.
    pub zone: String,
    /// The name that operators see. Defaults to the host name.
    pub name: String,
    /// The folder of the store and the server's secrets; `./knot-data` by default.
    pub data_dir: PathBuf,
    /// The format of log lines.
    pub log: LogFormat,
    /// How long the server keeps serving after a stop signal, while readiness checks fail.
    pub shutdown_delay: Duration,
    /// TLS of the HTTP API; `None` is plain HTTP.
    pub tls: Option<TlsConfig>,
    /// Whether the servers use one certificate. It takes effect only with TLS in a cluster.
    pub shared_certificate: bool,
    /// `None` for a standalone server.
    pub cluster: Option<ClusterConfig>,
    /// `Some` for a leaf.
    pub origin: Option<OriginConfig>,
    /// Whether leaves may connect. This also applies to a standalone server.
    pub allow_leaf_nodes: bool,
    /// The Argon2 parameters for new password hashes.
    pub password_cost: PasswordCost,
    /// Allows storing tokens encrypted with the user's password.
    pub reveal_tokens: bool,
    /// Proxies trusted to report the client address.
    pub trusted_proxies: Vec<IpNet>,
    /// Where to look for the container runtime that runs spaces.
    pub spaces: Sockets,
    /// Whether this server may run coordinated tasks.
    pub coordinator: bool,
    /// `None` if no backups are scheduled.
    pub backup: Option<BackupConfig>,
    /// The values that templates see under `.server`.
    pub server_variables: ServerVariables,
    /// How long changes and deleted documents are kept.
    pub retention: Retention,
    /// Retention of logins. `None` uses the audit log's retention.
    pub login_history: Option<Duration>,
}

/// How the server writes its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Lines for people to read.
    #[default]
    Text,
    /// One JSON object on each line.
    Json,
}

/// The settings of `[server.cluster]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Name and key determine the cluster id.
    pub name: String,
    /// The addresses that peers dial, in order of preference. If it is empty, the server detects one at startup.
    pub advertise_addr: Vec<Endpoint>,
    /// `None` if peers connect only by WebSocket.
    pub bind_addr: Option<HostPort>,
    /// The first key is primary. All are accepted.
    pub keys: KeyRing,
    /// Seeds, dialed at startup and while alone.
    pub peers: Vec<Endpoint>,
    /// How to verify the certificates of `wss://` peers.
    pub trust: Trust,
    /// Whether to compress traffic between servers. On by default.
    pub compression: bool,
    /// How long a failed server stays listed; 72 hours by default.
    pub failed_retention: Duration,
    /// Whether leaves may connect. On by default.
    pub allow_leaf_nodes: bool,
}

/// Settings that defaulted to the host name. A restarted server keeps their previous values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostDefaults {
    /// The zone was not configured.
    pub zone: bool,
    /// The server's name was not configured.
    pub name: bool,
}

impl Config {
    /// The configured URL, else the listen address with `host` replacing a wildcard.
    #[must_use]
    pub fn url_at(&self, host: &str) -> String {
        if let Some(url) = &self.url {
            return url.clone();
        }
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let at =
            if self.listen.is_unspecified() { HostPort::new(host, self.listen.port()) } else { self.listen.clone() };
        format!("{scheme}://{at}")
    }
}

/// Search paths for `knot.toml`, in order.
#[must_use]
pub fn candidates(home: Option<&Path>) -> Vec<PathBuf> {
    let mut folders = vec![PathBuf::from(".")];
    if let Some(home) = home {
        folders.push(home.to_owned());
        folders.push(home.join(".config/knot"));
    }
    folders.push(PathBuf::from("/etc/knot"));
    folders.iter().map(|folder| folder.join(FILE_NAME)).collect()
}

/// The host name, sanitized for use as a zone name.
#[must_use]
pub fn host_name() -> String {
    let uname = rustix::system::uname();
    let name: String = uname
        .nodename()
        .to_string_lossy()
        .chars()
        .take(ZONE_BYTES_MAX)
        .map(|c| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' })
        .collect();
    if name.is_empty() { "localhost".to_owned() } else { name }
}

/// Validates the settings that [`Config`] holds. `host` is the default zone and name.
fn build(
    settings: &RawSettings<'_>,
    home: Option<&Path>,
    host: &str,
    warnings: &mut Vec<String>,
) -> Result<Config, ConfigError> {
    let listen = match settings.get("server.listen") {
        Some(raw) => raw.check(|text| HostPort::parse_local(text, HTTP_PORT))?,
        None => HostPort::new("127.0.0.1", HTTP_PORT),
    };
    let origin = origin::read(settings, home, warnings)?;
    let data_dir = settings.file("server.data_dir", home)?.unwrap_or_else(|| PathBuf::from("knot-data"));

    Ok(Config {
        tls: tls(settings, &listen, home, warnings)?,
        shared_certificate: settings.flag("server.tls.shared")?.unwrap_or(false),
        cluster: cluster::read(settings, &listen, home, warnings)?,
        url: settings.text("server.url", reach::web_url)?,
        zone: if origin.is_some() {
            leaves::ZONE.to_owned()
        } else {
            settings.text("server.zone", zone_name)?.unwrap_or_else(|| host.to_owned())
        },
        origin,
        allow_leaf_nodes: settings.flag("server.cluster.allow_leaf_nodes")?.unwrap_or(true),
        name: settings.text("server.name", node_name)?.unwrap_or_else(|| host.to_owned()),
        log: match settings.get("server.log") {
            Some(raw) => raw.check(log_format)?,
            None => LogFormat::default(),
        },
        shutdown_delay: settings.duration("server.shutdown_delay", shutdown_delay)?.unwrap_or(Duration::ZERO),
        password_cost: password_cost(settings)?,
        reveal_tokens: settings.flag("server.accounts.reveal_tokens")?.unwrap_or(false),
        trusted_proxies: match settings.get("server.trusted_proxies") {
            Some(raw) => raw.check_each(network)?,
            None => Vec::new(),
        },
        spaces: spaces::read_sockets(settings)?,
        backup: backup::read(settings, &data_dir, home)?,
        coordinator: settings.flag("server.coordinator")?.unwrap_or(true),
        server_variables: spaces::read_server_variables(settings)?,
        retention: retention::read(settings)?,
        login_history: settings.duration("server.accounts.login_history", retention::parse)?,
        listen,
        data_dir,
    })
}

fn password_cost(settings: &RawSettings<'_>) -> Result<PasswordCost, ConfigError> {
    let defaults = PasswordCost::default();
    let memory = PasswordCost::MEMORY_KIB_MIN..=PasswordCost::MEMORY_KIB_MAX;
    let passes = 1..=PasswordCost::PASSES_MAX;
    Ok(PasswordCost {
        memory_kib: settings.number("server.accounts.argon2_memory_kib", memory)?.unwrap_or(defaults.memory_kib),
        passes: settings.number("server.accounts.argon2_passes", passes)?.unwrap_or(defaults.passes),
    })
}

fn shutdown_delay(text: &str) -> Result<Duration, String> {
    let delay = parse_duration(text)?;
    if delay > SHUTDOWN_DELAY_MAX {
        return Err(format!("`{text}` is out of range: write \"0s\" to \"{}s\"", SHUTDOWN_DELAY_MAX.as_secs()));
    }
    Ok(delay)
}

fn network(text: &str) -> Result<IpNet, String> {
    if let Ok(network) = text.parse::<IpNet>() {
        return Ok(network);
    }
    match text.parse::<IpAddr>() {
        Ok(address) => Ok(IpNet::from(address)),
        Err(_) => Err(format!("`{text}` is not an address or a network such as 10.0.0.0/8")),
    }
}

/// Reads `[server.tls]`. Unless `use_tls` says otherwise, TLS is on wherever other machines can connect.
fn tls(
    settings: &RawSettings<'_>,
    listen: &HostPort,
    home: Option<&Path>,
    warnings: &mut Vec<String>,
) -> Result<Option<TlsConfig>, ConfigError> {
    let cert = settings.file("server.tls.cert_file", home)?;
    let key = settings.file("server.tls.key_file", home)?;
    let wanted = settings.flag("server.tls.use_tls")?;
    let named = match (cert, key) {
        (Some(cert), Some(key)) => Some(TlsConfig::Files { cert, key }),
        (None, None) => None,
        (Some(_), None) => {
            return Err(settings.refuse("server.tls.cert_file", "requires `key_file`"));
        }
        (None, Some(_)) => {
            return Err(settings.refuse("server.tls.key_file", "requires `cert_file`"));
        }
    };

    let uses_tls = wanted.unwrap_or(!listen.is_loopback());
    if !uses_tls {
        if named.is_some() && wanted.is_none() {
            warnings.push(format!(
                "a certificate is named but {listen} is a loopback address, where TLS is off unless `use_tls = true`"
            ));
        }
        return Ok(None);
    }
    Ok(Some(named.unwrap_or(TlsConfig::SelfSigned)))
}

/// Normalizes a certificate's fingerprint to the form `AB:CD:..`.
fn pin(text: &str) -> Result<String, String> {
    let digits: Vec<char> = text.chars().filter(|c| *c != ':').map(|c| c.to_ascii_uppercase()).collect();
    if digits.len() != 64 || !digits.iter().all(char::is_ascii_hexdigit) {
        return Err(format!(
            "`{text}` is not a certificate's SHA-256: 64 hexadecimal digits, which a server logs as `fingerprint` at its start"
        ));
    }
    Ok(digits.chunks(2).map(|byte| byte.iter().collect::<String>()).collect::<Vec<_>>().join(":"))
}

fn file_path(text: &str, home: Option<&Path>) -> Result<PathBuf, String> {
    match (text.strip_prefix("~/"), home) {
        _ if text.is_empty() => Err("must not be empty".to_owned()),
        (Some(rest), Some(home)) => Ok(home.join(rest)),
        (Some(_), None) => Err("`~` needs the HOME variable".to_owned()),
        (None, _) => Ok(PathBuf::from(text)),
    }
}

fn zone_name(text: &str) -> Result<String, String> {
    if !is_label(text, ZONE_BYTES_MAX) {
        return Err(format!("a zone is 1 to {ZONE_BYTES_MAX} letters, digits, `.`, `_` or `-`"));
    }
    Ok(text.to_owned())
}

fn node_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > NAME_BYTES_MAX || text.chars().any(char::is_control) {
        return Err(format!("a name is 1 to {NAME_BYTES_MAX} bytes of text without control characters"));
    }
    Ok(text.to_owned())
}

fn log_format(text: &str) -> Result<LogFormat, String> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err(format!("`{text}` is not a log format: \"text\" or \"json\"")),
    }
}

#[cfg(test)]
mod tests;
