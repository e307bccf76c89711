//! Dials a leaf's origin, and tells apart the failures that need different remedies.

use std::str::FromStr;
use std::{fmt, io};

use hyper::header::LOCATION;
use hyper::{Response, StatusCode, Uri};
use knot_netcheck::Pipe;
use knot_netcheck::dial::{StageError, rustls_error};
use knot_netcheck::proxy::Proxy;
use rustls::pki_types::InvalidDnsNameError;
use tokio_tungstenite::tungstenite::error::{Error, ProtocolError};

use super::{DialError, Dialer, Scheme, connect_first_hop};
use crate::address::{HTTP_PORT, HostPort};
use crate::endpoint::{Endpoint, WebSocketUrl};
use crate::net::{BoxedStream, Network};
use crate::tls::VOUCHING_KEY;
use crate::websocket::LEAF_PATH;
use crate::websocket::frames::{WebSocket, leaf_limits};

/// The base URL of a server's HTTP API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OriginUrl {
    /// Whether the scheme is `https`.
    pub is_tls: bool,
    /// The host, port and path prefix.
    pub at: WebSocketUrl,
}

impl OriginUrl {
    /// The host and port as a URL spells them, which omits the scheme's default port.
    #[must_use]
    pub fn authority(&self) -> String {
        let text = self.at.host.to_string();
        text.strip_suffix(if self.is_tls { ":443" } else { ":80" }).unwrap_or(&text).to_owned()
    }

    fn scheme(&self) -> Scheme {
        if self.is_tls { Scheme::Https } else { Scheme::Http }
    }

    /// Explains a failed connect. A URL without a port means 443 or 80, where knot does not listen by default, so it
    /// gets a hint.
    fn explain_unreachable(&self, error: &io::Error) -> OriginError {
        let implied_port = if self.is_tls { 443 } else { 80 };
        if self.at.host.port() != implied_port {
            return OriginError::Unreachable(error.to_string());
        }

        let at = WebSocketUrl { host: HostPort::new(self.at.host.host(), HTTP_PORT), ..self.at.clone() };
        let usual = Self { is_tls: self.is_tls, at };
        OriginError::Unreachable(format!("{error}; knot's default port is {HTTP_PORT}, try {usual}"))
    }

    /// Suggests the other scheme, after the server has answered in an unexpected protocol.
    fn explain_scheme(&self) -> OriginError {
        let spoken = if self.is_tls { "TLS" } else { "plain HTTP" };
        let other = Self { is_tls: !self.is_tls, ..self.clone() };
        OriginError::NotKnot(format!("it does not speak {spoken}, try {other}"))
    }
}

impl FromStr for OriginUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("`{text}` is not a server's URL such as https://knot1.internal:3000");
        let (is_tls, port, rest) = match text.trim().split_once("://") {
            Some(("https", rest)) => (true, 443, rest),
            Some(("http", rest)) => (false, 80, rest),
            _ => return Err(invalid()),
        };

        // The parser of peer addresses validates the path. It knows only TLS, so the host is parsed again with this
        // scheme's default port.
        let Ok(Endpoint::WebSocket(at)) = format!("https://{rest}").parse() else { return Err(invalid()) };
        let authority = rest.split('/').next().unwrap_or(rest);
        let host = HostPort::parse(authority, port).map_err(|_| invalid())?;
        Ok(Self { is_tls, at: WebSocketUrl { host, ..at } })
    }
}

impl fmt::Display for OriginUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", if self.is_tls { "https" } else { "http" }, self.authority(), self.at.prefix)
    }
}

/// Why a leaf could not open a WebSocket to its origin. Each variant holds a message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OriginError {
    /// The connection failed, or the server is not available.
    #[error("{0}")]
    Unreachable(String),
    /// The HTTP proxy could not be used.
    #[error("{0}")]
    Proxy(String),
    /// The server's TLS certificate failed verification.
    #[error("{0}")]
    Certificate(String),
    /// Something answered, but not as a knot server that supports leaves.
    #[error("{0}")]
    NotKnot(String),
}

impl Dialer {
    /// Opens a leaf's WebSocket. The caller sets the deadline.
    pub async fn dial_origin<N: Network>(&self, network: &N, url: &OriginUrl) -> Result<BoxedStream, OriginError> {
        let (proxy, stream) = self.connect_towards(network, url).await?;

        let route = self.route(&url.at.host, proxy.as_ref(), url.scheme());
        let path = format!("{}{LEAF_PATH}", url.at.prefix);
        let opened = route.open_websocket(stream, &path, None, leaf_limits()).await;
        let socket = opened.map_err(|error| explain_stage(error, url))?;
        Ok(Box::new(WebSocket::with_leaf_messages(socket)))
    }

    /// Opens a connection for HTTP.
    pub async fn connect_origin<N: Network>(&self, network: &N, url: &OriginUrl) -> Result<BoxedStream, OriginError> {
        let (proxy, stream) = self.connect_towards(network, url).await?;
        let opened = self.route(&url.at.host, proxy.as_ref(), url.scheme()).open(stream).await;
        Ok(Box::new(opened.map_err(|error| explain_stage(error, url))?))
    }

    /// Opens a TCP connection to the origin or to its proxy. Also returns that proxy.
    async fn connect_towards<N: Network>(
        &self,
        network: &N,
        url: &OriginUrl,
    ) -> Result<(Option<Proxy>, Box<dyn Pipe>), OriginError> {
        let proxy = self.proxy(&url.at.host, url.scheme()).map_err(|error| OriginError::Proxy(error.to_string()))?;
        match connect_first_hop(network, proxy.as_ref(), &url.at.host, None).await {
            Ok(stream) => Ok((proxy, stream)),
            Err(DialError::Connect(error)) => Err(url.explain_unreachable(&error)),
            Err(error) => Err(OriginError::Proxy(error.to_string())),
        }
    }
}

fn explain_stage(error: StageError, url: &OriginUrl) -> OriginError {
    match error {
        StageError::ProxyRefused { .. } | StageError::ProxyBroken { .. } => OriginError::Proxy(error.to_string()),
        StageError::Tls(error) => explain_tls(error, url),
        StageError::Upgrade(Error::Http(response)) => explain_response(&response),
        StageError::Upgrade(Error::Io(error)) => OriginError::Unreachable(error.to_string()),
        StageError::Upgrade(Error::Protocol(ProtocolError::HandshakeIncomplete)) => {
            OriginError::Unreachable("the connection was closed".to_owned())
        }
        // An answer that is not HTTP suggests that the port expects TLS.
        StageError::Upgrade(_) if !url.is_tls => url.explain_scheme(),
        StageError::Upgrade(error) => OriginError::NotKnot(error.to_string()),
    }
}

fn explain_tls(error: io::Error, url: &OriginUrl) -> OriginError {
    match rustls_error(&error) {
        Some(rustls::Error::InvalidCertificate(_)) => {
            // The verifier words its refusals for peers, while a leaf has its own section in the configuration.
            let why = DialError::from(StageError::Tls(error)).to_string().replacen("its certificate", "it", 1);
            let why = why.replace(VOUCHING_KEY, "`tls.cluster_pin`, which the page API Tokens shows with a token");
            OriginError::Certificate(why.replace("[server.cluster.tls]", "[server.origin.tls]"))
        }
        Some(rustls::Error::InvalidMessage(_)) => url.explain_scheme(),
        _ if error.get_ref().is_some_and(|inner| inner.is::<InvalidDnsNameError>()) => {
            OriginError::NotKnot(error.to_string())
        }
        _ => OriginError::Unreachable(error.to_string()),
    }
}

/// Explains a response other than `101 Switching Protocols`.
fn explain_response<B>(response: &Response<B>) -> OriginError {
    let status = response.status();
    if status.is_server_error() && status != StatusCode::NETWORK_AUTHENTICATION_REQUIRED {
        return OriginError::Unreachable(format!("HTTP {status}"));
    }

    if status.is_redirection() {
        let target = response.headers().get(LOCATION).and_then(|target| target.to_str().ok()?.parse::<Uri>().ok());
        let host = target.as_ref().and_then(Uri::host).unwrap_or("another page");
        return OriginError::NotKnot(format!("it redirects to {host:.253}, as a captive portal does"));
    }

    OriginError::NotKnot(match status {
        StatusCode::OK | StatusCode::NETWORK_AUTHENTICATION_REQUIRED => {
            "it sends a web page, as a captive portal does".to_owned()
        }
        StatusCode::UPGRADE_REQUIRED => "a reverse proxy does not forward WebSockets".to_owned(),
        StatusCode::UNAUTHORIZED => format!("HTTP {status}, as from a knot version without leaves"),
        StatusCode::CONFLICT => "it is a leaf itself".to_owned(),
        _ => format!("HTTP {status}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_url_without_a_port_gets_the_default_port_as_a_hint() {
        let explain = |url: &str| {
            url.parse::<OriginUrl>().unwrap().explain_unreachable(&io::ErrorKind::ConnectionRefused.into()).to_string()
        };
        assert!(explain("https://knot-server.internal").ends_with("try https://knot-server.internal:3000"));
        assert!(!explain("https://knot-server.internal:8443").contains("try"));
    }
}
