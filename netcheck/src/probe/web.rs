//! The steps between TCP and a WebSocket: outbound proxy, TLS and the HTTP upgrade.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Builder;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::{client::generate_key, derive_accept_key};
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::certificate::Certificate;
use crate::network::{Network, Pipe, Segments};
use crate::observation::{WebFailure, excerpt};
use crate::proxy::Proxy;
use crate::target::{Target, Web};
use crate::trust;
use crate::websocket::BinaryStream;

/// Only an interceptor has a certificate for this name.
const IMPOSSIBLE_NAME: &str = "netcheck.invalid";

pub(super) struct WebProbe<'a> {
    pub(super) network: &'a dyn Network,
    pub(super) address: SocketAddr,
    pub(super) proxy: Option<&'a Proxy>,
    pub(super) target: &'a Target,
    pub(super) web: &'a Web,
}

impl WebProbe<'_> {
    pub(super) async fn open(
        &self,
        stream: Box<dyn Pipe>,
        tls: Option<Arc<ClientConfig>>,
    ) -> Result<Box<dyn Pipe>, WebFailure> {
        let mut stream = self.tunnel(stream).await?;
        if self.web.tls {
            let tls = tls.unwrap_or_else(|| trust::verifying(Vec::new()));
            stream = match handshake(tls, &self.target.host, stream).await {
                Ok(secured) => Box::new(secured),
                Err(error) => {
                    let explained = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                        Some(rustls::Error::InvalidCertificate(_)) => Box::pin(self.inspect()).await,
                        Some(rustls::Error::InvalidMessage(_)) => Box::pin(self.without_tls()).await,
                        _ => None,
                    };
                    return Err(explained.unwrap_or_else(|| WebFailure::Tls(error.to_string())));
                }
            };
        }
        self.get(stream, self.web.bearer.as_deref()).await
    }

    async fn tunnel(&self, stream: Box<dyn Pipe>) -> Result<Box<dyn Pipe>, WebFailure> {
        let Some(proxy) = self.proxy else { return Ok(stream) };
        let to = self.target.host_and_port();
        let mut request = Request::connect(&to).header(header::HOST, &to);
        if let Some(authorization) = &proxy.authorization {
            request = request.header(header::PROXY_AUTHORIZATION, authorization);
        }
        let response = send(stream, request).await.map_err(WebFailure::Tunnel)?;
        match response.status().as_u16() {
            200..300 => upgraded(response).await.map_err(WebFailure::Tunnel),
            300..400 | 511 => Err(self.refusal(&response)),
            code => Err(WebFailure::Tunnel(format!("HTTP {code}"))),
        }
    }

    async fn get(&self, stream: Box<dyn Pipe>, bearer: Option<&str>) -> Result<Box<dyn Pipe>, WebFailure> {
        let mut request = Request::get(&self.web.path).header(header::HOST, self.target.authority());
        if let Some(token) = bearer {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let key = generate_key();
        if self.web.upgrade {
            request = request
                .header(header::CONNECTION, "Upgrade")
                .header(header::UPGRADE, "websocket")
                .header(header::SEC_WEBSOCKET_VERSION, "13")
                .header(header::SEC_WEBSOCKET_KEY, &key);
        }
        let response = send(stream, request).await.map_err(WebFailure::NotHttp)?;
        let field = |name| response.headers().get(name).map_or(&[][..], HeaderValue::as_bytes);
        if !self.web.upgrade && response.status().is_success() && !field(header::CONTENT_TYPE).starts_with(b"text/html")
        {
            return Ok(Box::new(tokio::io::empty()));
        }
        let has_switched = response.status() == StatusCode::SWITCHING_PROTOCOLS
            && field(header::UPGRADE).eq_ignore_ascii_case(b"websocket")
            && field(header::CONNECTION).eq_ignore_ascii_case(b"upgrade")
            && field(header::SEC_WEBSOCKET_ACCEPT) == derive_accept_key(key.as_bytes()).as_bytes();
        if !has_switched {
            return Err(self.refusal(&response));
        }
        let stream = upgraded(response).await.map_err(WebFailure::NotHttp)?;
        let socket = WebSocketStream::from_raw_socket(stream, Role::Client, Some(BinaryStream::config())).await;
        Ok(Box::new(BinaryStream::new(socket)))
    }

    fn refusal(&self, response: &Response<Incoming>) -> WebFailure {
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
        let portal = self.portal(self.reconnect().await?).await;
        portal.or_else(|| Some(WebFailure::Tls("the port does not speak TLS".to_owned())))
    }

    async fn portal(&self, stream: Box<dyn Pipe>) -> Option<WebFailure> {
        self.get(stream, None).await.err().filter(|failure| {
            matches!(failure, WebFailure::Status { code: 511, .. } | WebFailure::Status { redirect_host: Some(_), .. })
        })
    }

    async fn certificate_for(&self, name: &str) -> Option<(Box<dyn Pipe>, Certificate)> {
        let stream = handshake(trust::inspecting(), name, self.reconnect().await?).await.ok()?;
        let certificate = Certificate::inspect(stream.get_ref().1.peer_certificates()?.first()?, name)?;
        Some((Box::new(stream), certificate))
    }

    async fn reconnect(&self) -> Option<Box<dyn Pipe>> {
        self.tunnel(self.network.connect(self.address, Segments::Small).await.ok()?).await.ok()
    }
}

async fn handshake(
    tls: Arc<ClientConfig>,
    name: &str,
    stream: Box<dyn Pipe>,
) -> std::io::Result<TlsStream<Box<dyn Pipe>>> {
    let name = ServerName::try_from(name.to_owned()).map_err(std::io::Error::other)?;
    TlsConnector::from(tls).connect(name, stream).await
}

async fn send(stream: Box<dyn Pipe>, request: Builder) -> Result<Response<Incoming>, String> {
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| error.to_string())?;
    let opened = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = opened.map_err(|error| error.to_string())?;
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await.map_err(|error| error.to_string())
}

async fn upgraded(response: Response<Incoming>) -> Result<Box<dyn Pipe>, String> {
    Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await.map_err(|error| error.to_string())?)))
}

fn host_of(uri: &Uri) -> Option<String> {
    Some(uri.host()?.trim_matches(['[', ']']).to_owned())
}
