//! The address to probe.

use std::fmt;
use std::net::Ipv6Addr;

/// The default for a target without a scheme, for both TCP and UDP.
pub const CLUSTER_PORT: u16 = 3100;
pub(crate) const STREAM_PATH: &str = "/api/cluster/stream";
const TEXT_BYTES_MAX: usize = 512;

/// A host and port, or a URL. `Display` omits a URL's default port and the stream's path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// A name or an IP address, without brackets.
    pub host: String,
    /// The port, which is never 0 after [`Target::parse`].
    pub port: u16,
    /// The request for a URL. It is `None` for plain TCP and UDP.
    pub web: Option<Web>,
}

/// The HTTP request that opens the stream to a URL.
#[derive(Clone, PartialEq, Eq)]
pub struct Web {
    /// True for `wss://` and `https://`.
    pub tls: bool,
    /// The whole path, including a reverse proxy's prefix.
    pub path: String,
    /// The token for `Authorization`. `Debug` omits it.
    pub bearer: Option<String>,
    /// Whether to open a WebSocket. Otherwise, the probe sends a plain GET.
    pub upgrade: bool,
}

/// Names the invalid part of an address without repeating it, since it may hold a password.
#[derive(Debug, thiserror::Error)]
#[error("invalid {0}: expected HOST, HOST:PORT or wss://HOST/PREFIX")]
pub struct TargetError(&'static str);

impl Target {
    /// Reads `HOST`, `HOST:PORT` or a URL. A URL's path is the prefix of the cluster's stream endpoint.
    ///
    /// # Errors
    /// If the text exceeds 512 bytes, or its scheme, host, port or path is invalid.
    pub fn parse(text: &str) -> Result<Self, TargetError> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(TargetError("length"));
        }

        let Some((scheme, rest)) = text.split_once("://") else { return Self::from_authority(text, CLUSTER_PORT) };
        let (tls, port) = match scheme.to_ascii_lowercase().as_str() {
            "wss" | "https" => (true, 443),
            "ws" | "http" => (false, 80),
            _ => return Err(TargetError("scheme")),
        };

        let (authority, prefix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        if !prefix.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#<>`".contains(&byte)) {
            return Err(TargetError("path"));
        }
        let prefix = prefix.trim_end_matches('/').trim_end_matches(STREAM_PATH);
        Ok(Self { web: Some(Web::stream(tls, prefix)), ..Self::from_authority(authority, port)? })
    }

    /// Parses `HOST` or `HOST:PORT`. An IPv6 address needs brackets only before a port.
    pub(crate) fn from_authority(text: &str, default_port: u16) -> Result<Self, TargetError> {
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !is_ipv6(text) && !text.ends_with(']') => (host, parse_port(port)?),
            _ => (text, default_port),
        };

        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        if host.is_empty() || !(is_name || is_ipv6(host)) {
            return Err(TargetError("host"));
        }
        Ok(Self { host: host.to_owned(), port, web: None })
    }

    pub(crate) fn authority(&self) -> String {
        match &self.web {
            Some(web) => authority(&self.host, self.port, web.tls),
            None => host_and_port(&self.host, self.port),
        }
    }
}

fn is_ipv6(host: &str) -> bool {
    host.parse::<Ipv6Addr>().is_ok()
}

fn parse_port(text: &str) -> Result<u16, TargetError> {
    match text.parse::<u16>() {
        Ok(0) | Err(_) => Err(TargetError("port")),
        Ok(port) => Ok(port),
    }
}

/// Formats `HOST:PORT`, with brackets around an IPv6 address.
pub(crate) fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Formats the host and port of a URL, without the scheme's default port.
pub(crate) fn authority(host: &str, port: u16, is_tls: bool) -> String {
    let full = host_and_port(host, port);
    full.strip_suffix(if is_tls { ":443" } else { ":80" }).unwrap_or(&full).to_owned()
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(web) = &self.web else { return f.write_str(&self.authority()) };
        let scheme = if web.upgrade { "ws" } else { "http" };
        let secure = if web.tls { "s" } else { "" };
        write!(f, "{scheme}{secure}://{}{}", self.authority(), web.path.trim_end_matches(STREAM_PATH))
    }
}

impl Web {
    /// Creates the request for the cluster's WebSocket endpoint under `prefix`.
    pub(crate) fn stream(tls: bool, prefix: &str) -> Self {
        Self { tls, path: format!("{prefix}{STREAM_PATH}"), bearer: None, upgrade: true }
    }
}

impl fmt::Debug for Web {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Web").field("tls", &self.tls).field("path", &self.path).finish_non_exhaustive()
    }
}
