//! [Dials](crate::dial) a URL as a server does, and explains a stage that fails.

use std::io;
use std::net::SocketAddr;

use hyper::header::{self, HeaderValue};
use hyper::{Request, Response, Uri};
use tokio_tungstenite::tungstenite::error::{Error, ProtocolError};

use crate::certificate::Certificate;
use crate::dial::{StageError, WebRoute, rustls_error, secure, send};
use crate::network::{Network, Pipe, Segments};
use crate::observation::{WANTS_OTHER_SCHEME, WebFailure, excerpt};
use crate::target::{Target, Web};
use crate::trust;
use crate::websocket::BinaryStream;

/// Only an interceptor has a certificate for this name.
const IMPOSSIBLE_NAME: &str = "netcheck.invalid";

/// The steps of a probe between the TCP connect and the greeting.
pub(super) struct WebProbe<'a> {
    pub(super) network: &'a dyn Network,
    /// The address that has connected. The further connections that explain a failure go there too.
    pub(super) address: SocketAddr,
    pub(super) route: WebRoute<'a>,
    pub(super) target: &'a Target,
    pub(super) web: &'a Web,
}

impl WebProbe<'_> {
    /// Turns a TCP connection into a WebSocket, or sends a plain GET if the target asks for no upgrade.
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

    /// Sends a plain GET. That leaves no stream to use, so success returns an empty one.
    async fn fetch(&self, stream: Box<dyn Pipe>) -> Result<Box<dyn Pipe>, WebFailure> {
        let response = self.get(stream, self.web.bearer.as_deref()).await;
        let response = response.map_err(|error| WebFailure::NotHttp(error.to_string()))?;

        // An HTML page is not the API, but a login or a portal.
        let content_type = response.headers().get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
        if response.status().is_success() && !content_type.starts_with(b"text/html") {
            return Ok(Box::new(tokio::io::empty()));
        }
        Err(self.refusal(&response))
    }

    /// Finds out more about a failed stage, with further connections where they help.
    async fn explain(&self, error: StageError) -> WebFailure {
        match error {
            StageError::ProxyRefused { response, .. } => match response.status().as_u16() {
                // A captive portal may have answered in place of the proxy.
                300..400 | 511 => self.refusal(&response),
                code => match unsupported_schemes(&response) {
                    Some(schemes) if code == 407 => WebFailure::Tunnel(format!("{WANTS_OTHER_SCHEME}{schemes}")),
                    _ => WebFailure::Tunnel(format!("HTTP {code}")),
                },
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
            // The status was 101, but the headers of the upgrade were missing or wrong.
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

    /// Repeats the request with an HTTP client. The WebSocket handshake discards a response in HTTP/1.0, which many
    /// captive portals send.
    async fn ask_again(&self) -> Option<WebFailure> {
        let stream = self.route.open(self.reconnect().await?).await.ok()?;
        let response = self.get(stream, self.web.bearer.as_deref()).await.ok()?;
        Some(self.refusal(&response))
    }

    /// Sends the target's request only to read the response.
    async fn get(&self, stream: Box<dyn Pipe>, bearer: Option<&str>) -> io::Result<Response<()>> {
        let upgrade = self.route.upgrade_request(&self.web.path, bearer).map_err(io::Error::other)?;

        let mut request = Request::get(&self.web.path);
        for (name, value) in upgrade.headers() {
            if self.web.upgrade || name == header::HOST || name == header::AUTHORIZATION {
                request = request.header(name, value);
            }
        }
        Ok(send(stream, request).await?.map(drop))
    }

    /// Describes an unexpected response by its status, and by its redirect if that leads to another host.
    fn refusal<B>(&self, response: &Response<B>) -> WebFailure {
        let location = response.headers().get(header::LOCATION).and_then(|value| Uri::try_from(value.as_bytes()).ok());
        let host = location.as_ref().and_then(host_of).filter(|host| !host.eq_ignore_ascii_case(&self.target.host));
        WebFailure::Status {
            code: response.status().as_u16(),
            redirect_host: host.map(|host| excerpt(host.as_bytes())),
        }
    }

    /// Fetches a rejected certificate. It reconnects without verification, and therefore never sends the token.
    async fn inspect(&self) -> Option<WebFailure> {
        let (stream, certificate) = self.certificate_for(&self.target.host).await?;
        if let Some(portal) = self.portal(stream).await {
            return Some(portal);
        }
        let signs_any_name = self.certificate_for(IMPOSSIBLE_NAME).await.is_some_and(|(_, minted)| minted.covers_host);
        Some(WebFailure::Untrusted { certificate, signs_any_name })
    }

    /// Tries plain HTTP on a port whose answer was not TLS.
    async fn without_tls(&self) -> Option<WebFailure> {
        let portal = self.portal(self.tunnel_again().await?).await;
        portal.or_else(|| Some(WebFailure::Tls("the port does not speak TLS".to_owned())))
    }

    /// Sends the request without the token, and returns a failure if the response looks like a captive portal's.
    async fn portal(&self, stream: Box<dyn Pipe>) -> Option<WebFailure> {
        let response = self.get(stream, None).await.ok()?;
        let failure = self.refusal(&response);
        let is_portal =
            matches!(failure, WebFailure::Status { code: 511, .. } | WebFailure::Status { redirect_host: Some(_), .. });
        is_portal.then_some(failure)
    }

    /// Opens an unverified TLS stream with the server name `name`, and returns it with the presented certificate.
    async fn certificate_for(&self, name: &str) -> Option<(Box<dyn Pipe>, Certificate)> {
        let stream = secure(trust::inspecting(), name, self.tunnel_again().await?).await.ok()?;
        let (_, session) = stream.get_ref();
        let certificate = Certificate::inspect(session.peer_certificates()?.first()?, name)?;
        Some((Box::new(stream), certificate))
    }

    async fn tunnel_again(&self) -> Option<Box<dyn Pipe>> {
        self.route.tunnel(self.reconnect().await?).await.ok()
    }

    async fn reconnect(&self) -> Option<Box<dyn Pipe>> {
        self.network.connect(self.address, Segments::Small).await.ok()
    }
}

/// The ways to log in that a proxy offers, such as `Negotiate or NTLM`. `None` if it names none, or offers Basic.
fn unsupported_schemes(response: &Response<()>) -> Option<String> {
    let challenges = response.headers().get_all(header::PROXY_AUTHENTICATE).iter();

    // Commas separate both the challenges and their parameters. Every second part between quotes is a value.
    let mut schemes = Vec::new();
    for challenge in challenges.filter_map(|value| value.to_str().ok()) {
        let unquoted: String = challenge.split('"').step_by(2).collect();
        let first_words = unquoted.split(',').filter_map(|item| item.split_whitespace().next());
        schemes.extend(first_words.filter(|word| !word.contains('=')).map(str::to_owned));
    }

    if schemes.is_empty() || schemes.iter().any(|scheme| scheme.eq_ignore_ascii_case("basic")) {
        return None;
    }
    Some(excerpt(schemes.join(" or ").as_bytes()))
}

fn host_of(uri: &Uri) -> Option<String> {
    Some(uri.host()?.trim_matches(['[', ']']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_proxy_without_basic_wants_another_scheme() {
        let schemes = |challenges: &[&str]| {
            let response = challenges.iter().fold(Response::builder(), |response, challenge| {
                response.header(header::PROXY_AUTHENTICATE, *challenge)
            });
            unsupported_schemes(&response.body(()).unwrap())
        };
        assert_eq!(schemes(&["Negotiate", "NTLM"]).as_deref(), Some("Negotiate or NTLM"));
        assert_eq!(schemes(&[r#"Digest realm="a, Basic b", qop="auth""#]).as_deref(), Some("Digest"));
        assert_eq!(schemes(&[r#"NTLM, BASIC realm="office""#]), None);
        assert_eq!(schemes(&[]), None);
    }
}
