//! The addresses at which servers accept their peers: `host:port`, or a `wss://` URL.

use std::fmt;
use std::str::FromStr;

use knot_engine::Address;

use crate::address::{CLUSTER_PORT, HostPort};

const TLS_PORT: u16 = 443;
/// A path prefix has a limit because addresses are gossiped.
const PREFIX_BYTES_MAX: usize = 128;

/// A parsed address at which a server accepts its peers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Endpoint {
    /// TCP and UDP on one port.
    Direct(HostPort),
    /// WebSocket over TLS, without datagrams.
    WebSocket(WebSocketUrl),
}

/// Where to open a WebSocket, without the scheme and the fixed part of the path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WebSocketUrl {
    /// The host and port to dial. The certificate must cover this host.
    pub host: HostPort,
    /// The path prefix of a reverse proxy. It is empty, or has a leading and no trailing slash.
    pub prefix: String,
}

impl Endpoint {
    /// The host and port to connect to, for either transport.
    #[must_use]
    pub fn host(&self) -> &HostPort {
        match self {
            Self::Direct(host) => host,
            Self::WebSocket(url) => &url.host,
        }
    }

    /// The URL, or `None` for a direct endpoint.
    #[must_use]
    pub fn websocket(&self) -> Option<&WebSocketUrl> {
        match self {
            Self::Direct(_) => None,
            Self::WebSocket(url) => Some(url),
        }
    }
}

/// Parses a [`HostPort`] or `wss://host[:port][/prefix]`. `https://` is an alias.
impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Some((scheme, rest)) = text.split_once("://") else {
            return HostPort::parse(text, CLUSTER_PORT).map(Self::Direct);
        };

        match scheme {
            "wss" | "https" => {
                let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
                let prefix = path.trim_end_matches('/');
                if prefix.len() > PREFIX_BYTES_MAX || !prefix.bytes().all(is_path_byte) {
                    return Err(format!(
                        "`{text}` needs a plain path of at most {PREFIX_BYTES_MAX} bytes, such as `/knot`"
                    ));
                }

                let host = HostPort::parse(authority, TLS_PORT)
                    .map_err(|_| format!("`{text}` is not an address such as `wss://knot1.internal`"))?;
                Ok(Self::WebSocket(WebSocketUrl { host, prefix: prefix.to_owned() }))
            }
            "ws" | "http" => Err(format!("`{scheme}://` is not encrypted: write `wss://{rest}`")),
            _ => Err(format!(
                "`{text}` is not an address such as `knot1.internal:{CLUSTER_PORT}` or `wss://knot1.internal`"
            )),
        }
    }
}

/// Prints the canonical form.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Direct(host) => host.fmt(f),
            Self::WebSocket(url) => write!(f, "wss://{}{}", url.authority(), url.prefix),
        }
    }
}

impl From<&Endpoint> for Address {
    fn from(endpoint: &Endpoint) -> Self {
        Self::from(endpoint.to_string().as_str())
    }
}

impl WebSocketUrl {
    /// The host and port as a URL spells them, which omits port 443.
    #[must_use]
    pub fn authority(&self) -> String {
        let text = self.host.to_string();
        match text.strip_suffix(":443") {
            Some(host) => host.to_owned(),
            None => text,
        }
    }
}

fn is_path_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'/' | b'-' | b'_' | b'.' | b'~' | b'%')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, String> {
        text.parse().map(|endpoint: Endpoint| endpoint.to_string())
    }

    #[test]
    fn documented_addresses_parse() {
        assert_eq!(read("knot1.internal:3100"), Ok("knot1.internal:3100".into()));
        assert_eq!(read("wss://knot1.internal/"), Ok("wss://knot1.internal".into()));
        assert_eq!(read("wss://knot1.internal"), Ok("wss://knot1.internal".into()));
    }

    #[test]
    fn display_is_canonical() {
        assert_eq!(read("https://knot1.internal:443/"), read("wss://knot1.internal"));
        assert_eq!(read("wss://gate.internal:8443/au/knot1/"), Ok("wss://gate.internal:8443/au/knot1".into()));
        assert_eq!(read("wss://[fd00::2]"), Ok("wss://[fd00::2]".into()));
        for text in ["wss://a", "wss://a:44300", "wss://[::1]:443/x", "a:1"] {
            let once = read(text).unwrap();
            assert_eq!(read(&once), Ok(once));
        }
    }

    #[test]
    fn invalid_endpoint_is_rejected_with_a_hint() {
        assert!(read("ws://knot1.internal").is_err_and(|e| e.contains("write `wss://knot1.internal`")));
        assert!(read("http://knot1.internal/a").is_err_and(|e| e.contains("write `wss://knot1.internal/a`")));
        assert!(read("udp://knot1.internal").is_err_and(|e| e.contains("`wss://knot1.internal`")));
        for wrong in ["wss://", "wss:///a", "wss://a b", "wss://a/?b", "wss://u@a", "wss://a:0", "wss://a/ü"] {
            assert!(read(wrong).is_err(), "{wrong} was read");
        }
        assert!(read(&format!("wss://a/{}", "b".repeat(PREFIX_BYTES_MAX))).is_err());
    }
}
