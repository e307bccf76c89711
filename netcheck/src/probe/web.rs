//! [Dials](crate::dial) a URL as a server does, and explains a stage that fails.

use std::io;
use std::net::SocketAddr;

use hyper::header::{self, HeaderValue};
use hyper::{Request, Response, Uri};
use tokio_tungstenite::tungstenite::error::{Error, ProtocolError};

use crate::certificate::Certificate;
use crate::dial::{StageError, WebRoute, rustls_error, secure, send};
use crate::network::{Network, Pipe, Segments};
use crate::observation::{WebFailure, excerpt};
use crate::target::{Target, Web};
use crate::trust;
use crate::websocket::BinaryStream;

/// Only an interceptor has a certificate for this name.
const IMPOSSIBLE_NAME: &str = "netcheck.invalid";

pub(super) struct WebProbe<'a> {
    pub(super) network: &'a dyn Network,
    pub(super) address: SocketAddr,
    pub(super) route: WebRoute<'a>,
    pub(super) target: &'a Target,
    pub(super) web: &'a Web,
}

impl WebProbe<'_> {
    pub(super) async fn open(&self, stream: Box<dyn Pipe>) -> Result<Box<dyn Pipe>, WebFailure> {
        let bearer = self.web.bearer.as_deref();
        let error = if self.web.upgrade {
            match self.route.open_websocket(stream, &self.web.path, bearer, BinaryStream::config()).await {
                Ok(socket) => return Ok(Box::new(BinaryStream::new(socket))),
                Err(error) => error,
            }
        } else {
            match self.route.open(stream).await {
                Ok(stream) => return self.fetch(stream).await,
                Err(error) => error,
            }
        };
        Err(Box::pin(self.explain(error)).await)
    }

    /// A plain GET leaves no stream to use. An HTML page is not the API, but a login or a portal.
    async fn fetch(&self, stream: Box<dyn Pipe>) -> Result<Box<dyn Pipe>, WebFailure> {
        let response = self.get(stream, self.web.bearer.as_deref()).await;
        let response = response.map_err(|error| WebFailure::NotHttp(error.to_string()))?;
        let content_type = response.headers().get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
        if response.status().is_success() && !content_type.starts_with(b"text/html") {
            return Ok(Box::new(tokio::io::empty()));
        }
        Err(self.refusal(&response))
    }

    async fn explain(&self, error: StageError) -> WebFailure {
        match error {
            StageError::ProxyRefused { response, .. } => match response.status().as_u16() {
                300..400 | 511 => self.refusal(&response),
                code => WebFailure::Tunnel(format!("HTTP {code}")),
            },
            StageError::ProxyBroken { source, .. } => WebFailure::Tunnel(source.to_string()),
            StageError::Tls(error) => {
                let explained = match rustls_error(&error) {
                    Some(rustls::Error::InvalidCertificate(_)) => self.inspect().await,
                    Some(rustls::Error::InvalidMessage(_)) => self.without_tls().await,
                    _ => None,
                };
                explained.unwrap_or_else(|| WebFailure::Tls(error.to_string()))
            }
            StageError::Upgrade(Error::Http(response)) => self.refusal(&response),
            StageError::Upgrade(Error::Protocol(
                ProtocolError::MissingUpgradeWebSocketHeader
                | ProtocolError::MissingConnectionUpgradeHeader
                | ProtocolError::SecWebSocketAcceptKeyMismatch
                | ProtocolError::SecWebSocketSubProtocolError(_),
            )) => WebFailure::Status { code: 101, redirect_host: None },
            StageError::Upgrade(Error::Protocol(ProtocolError::WrongHttpVersion)) => {
                self.ask_again().await.unwrap_or_else(|| WebFailure::NotHttp("it answers in HTTP/1.0".to_owned()))
            }
            StageError::Upgrade(Error::Protocol(ProtocolError::HandshakeIncomplete)) => {
                WebFailure::NotHttp("connection closed before message completed".to_owned())
            }
            StageError::Upgrade(error) => WebFailure::NotHttp(error.to_string()),
        }
    }

    /// The WebSocket handshake discards a response in HTTP/1.0, which many captive portals send.
    async fn ask_again(&self) -> Option<WebFailure> {
        let stream = self.route.open(self.reconnect().await?).await.ok()?;
        Some(self.refusal(&self.get(stream, self.web.bearer.as_deref()).await.ok()?))
    }

    /// Sends the target's request only to read the response.
    async fn get(&self, stream: Box<dyn Pipe>, bearer: Option<&str>) -> io::Result<Response<()>> {
        let upgrade = self.route.upgrade_request(&self.web.path, bearer).map_err(io::Error::other)?;
        let is_sent = |name| self.web.upgrade || name == header::HOST || name == header::AUTHORIZATION;
        let headers = upgrade.headers().iter().filter(|(name, _)| is_sent(*name));
        let request = headers.fold(Request::get(&self.web.path), |request, (name, value)| request.header(name, value));
        Ok(send(stream, request).await?.map(drop))
    }

    fn refusal<B>(&self, response: &Response<B>) -> WebFailure {
        let location = response.headers().get(header::LOCATION).and_then(|value| Uri::try_from(value.as_bytes()).ok());
        let host = location.as_ref().and_then(host_of).filter(|host| !host.eq_ignore_ascii_case(&self.target.host));
        WebFailure::Status {
            code: response.status().as_u16(),
            redirect_host: host.map(|host| excerpt(host.as_bytes())),
        }
    }

    /// Reconnects without verification, and therefore without the token.
    async fn inspect(&self) -> Option<WebFailure> {
        let (stream, certificate) = self.certificate_for(&self.target.host).await?;
        if let Some(portal) = self.portal(stream).await {
            return Some(portal);
        }
        let signs_any_name = self.certificate_for(IMPOSSIBLE_NAME).await.is_some_and(|(_, minted)| minted.covers_host);
        Some(WebFailure::Untrusted { certificate, signs_any_name })
    }

    async fn without_tls(&self) -> Option<WebFailure> {
        let portal = self.portal(self.tunnel_again().await?).await;
        portal.or_else(|| Some(WebFailure::Tls("the port does not speak TLS".to_owned())))
    }

    async fn portal(&self, stream: Box<dyn Pipe>) -> Option<WebFailure> {
        Some(self.refusal(&self.get(stream, None).await.ok()?)).filter(|failure| {
            matches!(failure, WebFailure::Status { code: 511, .. } | WebFailure::Status { redirect_host: Some(_), .. })
        })
    }

    async fn certificate_for(&self, name: &str) -> Option<(Box<dyn Pipe>, Certificate)> {
        let stream = secure(trust::inspecting(), name, self.tunnel_again().await?).await.ok()?;
        let certificate = Certificate::inspect(stream.get_ref().1.peer_certificates()?.first()?, name)?;
        Some((Box::new(stream), certificate))
    }

    async fn tunnel_again(&self) -> Option<Box<dyn Pipe>> {
        self.route.tunnel(self.reconnect().await?).await.ok()
    }

    async fn reconnect(&self) -> Option<Box<dyn Pipe>> {
        self.network.connect(self.address, Segments::Small).await.ok()
    }
}

fn host_of(uri: &Uri) -> Option<String> {
    Some(uri.host()?.trim_matches(['[', ']']).to_owned())
}
