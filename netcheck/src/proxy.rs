//! Reads the proxy variables as curl does, for servers, leaves, commands and probes.
//!
//! The matcher of `hyper-util` treats a value that it cannot parse as unset. That would bypass the proxy in silence.

use std::ffi::OsString;
use std::fmt;
use std::net::IpAddr;

use data_encoding::BASE64;
use hyper::header::HeaderValue;
use ipnet::IpNet;
use percent_encoding::percent_decode_str;

use crate::target::Target;

/// The variables for connections with TLS, in order of precedence.
const FOR_TLS: &[&str] = &["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"];
/// The variables for plain HTTP. They omit `HTTP_PROXY`, which a CGI server sets from a request header.
const FOR_PLAIN: &[&str] = &["http_proxy", "all_proxy", "ALL_PROXY"];
const EXCEPTIONS: &[&str] = &["no_proxy", "NO_PROXY"];
const DEFAULT_PORT: u16 = 80;

/// The proxy variables of a process.
#[derive(Clone, Debug)]
pub struct Proxies {
    tls: Option<Result<Proxy, ProxyError>>,
    plain: Option<Result<Proxy, ProxyError>>,
    /// The value of `no_proxy`, in lower case.
    exceptions: String,
}

/// An HTTP proxy. Neither `Display` nor `Debug` shows its credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Proxy {
    /// The variable that names it.
    pub variable: &'static str,
    pub address: Target,
    /// The value of `Proxy-Authorization`.
    pub authorization: Option<HeaderValue>,
}

/// An unusable variable. The text omits the value, which may hold a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProxyError {
    #[error("{variable} names a {scheme} proxy; only http:// proxies are supported")]
    Scheme { variable: &'static str, scheme: String },
    #[error("{variable} is not a proxy's URL such as http://USER:PASSWORD@proxy.internal:3128")]
    Malformed { variable: &'static str },
}

impl Proxies {
    /// Reads the variables of this process. An empty variable counts as unset.
    #[must_use]
    pub fn of_environment() -> Self {
        let exceptions = first_set(EXCEPTIONS).map(|(_, list)| list.to_string_lossy().to_ascii_lowercase());
        Self {
            tls: first_set(FOR_TLS).map(|(variable, value)| Proxy::parse(variable, value)),
            plain: first_set(FOR_PLAIN).map(|(variable, value)| Proxy::parse(variable, value)),
            exceptions: exceptions.unwrap_or_default(),
        }
    }

    /// The proxy for `host`, or `None` for a direct connection.
    ///
    /// Unlike in curl, plain HTTP to loopback is always direct: a proxy would carry the token off this machine.
    pub fn select(&self, host: &str, is_tls: bool) -> Result<Option<Proxy>, ProxyError> {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let address = host.parse::<IpAddr>().ok();
        let is_loopback = address.map_or(host == "localhost", |address| address.is_loopback());
        if is_loopback && !is_tls {
            return Ok(None);
        }

        let mut exceptions = self.exceptions.split(|c: char| c == ',' || c.is_whitespace());
        if exceptions.any(|entry| covers(entry, &host, address)) {
            return Ok(None);
        }

        let proxy = if is_tls { &self.tls } else { &self.plain };
        proxy.clone().transpose()
    }
}

/// Returns the name and the value of the first of `variables` that is set and not empty.
fn first_set(variables: &[&'static str]) -> Option<(&'static str, OsString)> {
    for &variable in variables {
        if let Some(value) = std::env::var_os(variable)
            && !value.is_empty()
        {
            return Some((variable, value));
        }
    }
    None
}

/// Whether an entry of `no_proxy` covers a host. Unlike in curl, `*` also counts within a list, as in release 4847fd2.
fn covers(entry: &str, host: &str, address: Option<IpAddr>) -> bool {
    if entry == "*" {
        return true;
    }

    if let Some(address) = address {
        let is_equal = entry.trim_matches(['[', ']']).parse() == Ok(address);
        return is_equal || entry.parse::<IpNet>().is_ok_and(|network| network.contains(&address));
    }

    // A domain covers itself and its subdomains.
    let domain = entry.trim_matches('.');
    !domain.is_empty() && host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

impl Proxy {
    /// Parses `[http://][USER[:PASSWORD]@]HOST[:PORT][/]`. Credentials may be percent-encoded.
    fn parse(variable: &'static str, value: OsString) -> Result<Self, ProxyError> {
        let value = value.into_string().map_err(|_| ProxyError::Malformed { variable })?;
        let rest = match value.trim().split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest,
            Some((scheme, _)) if is_scheme(scheme) => {
                return Err(ProxyError::Scheme { variable, scheme: scheme.to_owned() });
            }
            _ => value.trim(),
        };

        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        // In `http//proxy:3128`, the host would be `http`.
        if path.contains(':') {
            return Err(ProxyError::Malformed { variable });
        }

        let address =
            Target::from_authority(authority, DEFAULT_PORT).map_err(|_| ProxyError::Malformed { variable })?;
        let authorization = if credentials.is_empty() { None } else { Some(basic_authorization(credentials)) };
        Ok(Self { variable, address, authorization })
    }
}

/// Whether the text before `://` is a scheme. Anything else may be part of a password, which no error may repeat.
fn is_scheme(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// Turns a percent-encoded `USER[:PASSWORD]` into the value of `Proxy-Authorization`.
fn basic_authorization(credentials: &str) -> HeaderValue {
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let plain: Vec<u8> = percent_decode_str(user).chain(*b":").chain(percent_decode_str(password)).collect();
    let mut value = HeaderValue::try_from(format!("Basic {}", BASE64.encode(&plain))).expect("Base64 is ASCII");
    value.set_sensitive(true);
    value
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the proxy {} that {} names", self.address, self.variable)
    }
}

impl ProxyError {
    pub(crate) fn variable(&self) -> &'static str {
        let (Self::Scheme { variable, .. } | Self::Malformed { variable }) = self;
        variable
    }
}
