//! The address of one server.

use std::fmt;
use std::str::FromStr;

use crate::error::Error;

/// A URL that consists of `http` or `https`, a host and an optional port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerUrl {
    text: String,
    is_tls: bool,
    host: String,
    port: u16,
}

impl ServerUrl {
    /// The URL as it was given, without a trailing slash.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the scheme is `https`.
    #[must_use]
    pub fn is_tls(&self) -> bool {
        self.is_tls
    }

    /// A name or an address. An IPv6 address has no brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The given port, or the scheme's default.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The value of the `Host` header.
    pub(crate) fn authority(&self) -> &str {
        self.text.split_once("://").map_or("", |(_, authority)| authority)
    }
}

impl FromStr for ServerUrl {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self, Error> {
        let wrong = || Error::InvalidUrl(url.to_owned());
        let uri: hyper::Uri = url.parse().map_err(|_| wrong())?;
        let is_tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(wrong()),
        };
        if !uri.path().trim_end_matches('/').is_empty() || uri.query().is_some() {
            return Err(wrong());
        }

        // The authority must begin with the host, which rules out a user name.
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(wrong)?;
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let port = match authority.strip_prefix(host).ok_or_else(wrong)? {
            "" if is_tls => 443,
            "" => 80,
            suffix => parse_port(suffix).ok_or_else(wrong)?,
        };

        Ok(Self {
            text: url.trim_end_matches('/').to_owned(),
            is_tls,
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
        })
    }
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Parses the `:3000` that follows a host. Port 0 is invalid.
fn parse_port(suffix: &str) -> Option<u16> {
    let port: u16 = suffix.strip_prefix(':')?.parse().ok()?;
    if port == 0 { None } else { Some(port) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_a_scheme_a_host_and_a_port() {
        let at = |url: &str| url.parse().map(|url: ServerUrl| (url.is_tls, url.host, url.port));
        assert_eq!(at("http://127.0.0.1:3000/").expect("valid"), (false, "127.0.0.1".to_owned(), 3000));
        assert_eq!(at("https://[::1]:3000").expect("valid"), (true, "::1".to_owned(), 3000));
        assert_eq!(at("https://knot1.internal").expect("valid"), (true, "knot1.internal".to_owned(), 443));
        for wrong in [
            "knot1:3000",
            "ftp://x",
            "http://",
            "http://x/api",
            "http://x?y",
            "http://x:99999",
            "http://x:0",
            "http://x:",
            "http://user@x:1",
        ] {
            assert!(at(wrong).is_err(), "{wrong} was taken");
        }
    }
}
