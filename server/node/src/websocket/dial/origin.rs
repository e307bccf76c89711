//! Dials a leaf's origin, and tells apart the failures that need different remedies.

use std::str::FromStr;
use std::{fmt, io};

use hyper::header::LOCATION;
use hyper::{Response, StatusCode, Uri};
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tokio_tungstenite::client_async_with_config;
use tokio_tungstenite::tungstenite::error::{Error, ProtocolError};

use super::{DialError, Dialer, connect, tunnel};
use crate::address::HostPort;
use crate::endpoint::{Endpoint, WebSocketUrl};
use crate::net::{BoxedStream, Network};
use crate::websocket::LEAF_PATH;
use crate::websocket::frames::{WebSocket, leaf_limits};

/// Of the HTTP API.
const DEFAULT_PORT: u16 = 3_000;

/// The base URL of a server's HTTP API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OriginUrl {
    /// Whether the scheme is `https`.
    pub is_tls: bool,
    /// The host, port and path prefix.
    pub at: WebSocketUrl,
}

impl OriginUrl {
    /// Omits the scheme's default port.
    #[must_use]
    pub fn authority(&self) -> String {
        let text = self.at.host.to_string();
        text.strip_suffix(if self.is_tls { ":443" } else { ":80" }).unwrap_or(&text).to_owned()
    }

    /// A URL without a port means 443 or 80, where knot does not listen by default.
    fn explain_unreachable(&self, error: &io::Error) -> OriginError {
        if self.at.host.port() != if self.is_tls { 443 } else { 80 } {
            return OriginError::Unreachable(error.to_string());
        }
        let at = WebSocketUrl { host: HostPort::new(self.at.host.host(), DEFAULT_PORT), ..self.at.clone() };
        let usual = Self { is_tls: self.is_tls, at };
        OriginError::Unreachable(format!("{error}; knot's default port is {DEFAULT_PORT}, try {usual}"))
    }

    fn explain_scheme(&self) -> OriginError {
        let (spoken, other) =
            (if self.is_tls { "TLS" } else { "plain HTTP" }, Self { is_tls: !self.is_tls, ..self.clone() });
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
        let Ok(Endpoint::WebSocket(at)) = format!("https://{rest}").parse() else { return Err(invalid()) };
        let host = HostPort::parse(rest.split('/').next().unwrap_or(rest), port).map_err(|_| invalid())?;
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
        let stream = self.connect_origin(network, url).await?;
        let scheme = if url.is_tls { "wss" } else { "ws" };
        let uri = format!("{scheme}://{}{}{LEAF_PATH}", url.authority(), url.at.prefix);
        match client_async_with_config(uri, stream, Some(leaf_limits())).await {
            Ok((stream, _)) => Ok(Box::new(WebSocket::of_leaf(stream))),
            Err(Error::Http(response)) => Err(explain_response(&response)),
            Err(Error::Io(error)) => Err(OriginError::Unreachable(error.to_string())),
            Err(Error::Protocol(ProtocolError::HandshakeIncomplete)) => {
                Err(OriginError::Unreachable("the connection was closed".to_owned()))
            }
            Err(_) if !url.is_tls => Err(url.explain_scheme()),
            Err(error) => Err(OriginError::NotKnot(error.to_string())),
        }
    }

    /// Opens a connection for HTTP.
    pub async fn connect_origin<N: Network>(&self, network: &N, url: &OriginUrl) -> Result<BoxedStream, OriginError> {
        let host = &url.at.host;
        let proxy = self.proxy(host, url.is_tls).map_err(|error| OriginError::Proxy(error.to_string()))?;
        let stream: BoxedStream = match proxy {
            Some(proxy) => {
                let tunneled = async {
                    let failed = |source| DialError::ProxyUnreachable { proxy: proxy.to_string(), source };
                    let (stream, _) = connect(network, &proxy.address.to_string()).await.map_err(failed)?;
                    tunnel(&proxy, stream, host).await
                };
                Box::new(tunneled.await.map_err(|error| OriginError::Proxy(error.to_string()))?)
            }
            None => {
                let connected = connect(network, &host.to_string()).await;
                Box::new(connected.map_err(|error| url.explain_unreachable(&error))?.0)
            }
        };
        if !url.is_tls {
            return Ok(stream);
        }
        let name =
            ServerName::try_from(host.host().to_owned()).map_err(|error| OriginError::NotKnot(error.to_string()))?;
        let connected = TlsConnector::from(self.tls.clone()).connect(name, stream).await;
        Ok(Box::new(connected.map_err(|error| explain_tls(error, url))?))
    }
}

fn explain_tls(error: io::Error, url: &OriginUrl) -> OriginError {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(_)) => {
            let why = DialError::of_tls(error).to_string().replacen("its certificate", "it", 1);
            OriginError::Certificate(why.replace("[server.cluster.tls]", "[server.origin.tls]"))
        }
        Some(rustls::Error::InvalidMessage(_)) => url.explain_scheme(),
        _ => OriginError::Unreachable(error.to_string()),
    }
}

fn explain_response<B>(response: &Response<B>) -> OriginError {
    let status = response.status();
    let target = response.headers().get(LOCATION).and_then(|target| target.to_str().ok()?.parse::<Uri>().ok());
    OriginError::NotKnot(match status {
        _ if status.is_redirection() => {
            let host = target.as_ref().and_then(Uri::host).unwrap_or("another page");
            format!("it redirects to {host:.253}, as a captive portal does")
        }
        StatusCode::OK | StatusCode::NETWORK_AUTHENTICATION_REQUIRED => {
            "it sends a web page, as a captive portal does".to_owned()
        }
        StatusCode::UPGRADE_REQUIRED => "a reverse proxy does not forward WebSockets".to_owned(),
        StatusCode::UNAUTHORIZED => format!("HTTP {status}, as from a knot version without leaves"),
        StatusCode::CONFLICT => "it is a leaf itself".to_owned(),
        _ if status.is_server_error() => return OriginError::Unreachable(format!("HTTP {status}")),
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
