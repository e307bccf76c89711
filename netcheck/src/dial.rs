//! The stages between a TCP connection and a WebSocket, shared by servers, leaves, commands and probes.
//!
//! ```text
//! TCP --> CONNECT, if there is a proxy --> TLS, if the URL asks for it --> WebSocket upgrade
//! ```
//!
//! A probe therefore sends the same bytes as real traffic. The caller opens the TCP connection, since a probe also
//! times each attempt and reads ICMP errors, and the caller sets the deadline.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HOST, HeaderValue, PROXY_AUTHORIZATION};
use hyper::http::request::Builder;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use crate::network::Pipe;
use crate::proxy::Proxy;
use crate::target::{authority, host_and_port};

/// The way to an HTTP server.
#[derive(Clone, Debug)]
pub struct WebRoute<'a> {
    host: &'a str,
    port: u16,
    proxy: Option<&'a Proxy>,
    tls: Option<Arc<ClientConfig>>,
}

/// The stage that failed, and how.
#[derive(Debug, thiserror::Error)]
pub enum StageError {
    /// The proxy did not grant `CONNECT`.
    #[error("{proxy} refused the connection: {}", response.status())]
    ProxyRefused {
        /// Describes the proxy without its credentials.
        proxy: String,
        /// The proxy's status and headers.
        response: Box<Response<()>>,
    },
    /// The proxy closed the connection, or did not answer in HTTP.
    #[error("{proxy} sent an invalid response: {source}")]
    ProxyBroken {
        /// Describes the proxy without its credentials.
        proxy: String,
        /// The HTTP client's error.
        source: io::Error,
    },
    /// The TLS handshake failed. See [`rustls_error`].
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    /// The WebSocket handshake failed. [`Error::Http`] holds a response other than 101.
    #[error("WebSocket handshake failed: {0}")]
    Upgrade(Error),
}

impl<'a> WebRoute<'a> {
    /// Creates the route to `host`, which has no brackets. Without `tls`, the route carries plain HTTP.
    #[must_use]
    pub fn new(host: &'a str, port: u16, proxy: Option<&'a Proxy>, tls: Option<Arc<ClientConfig>>) -> Self {
        Self { host, port, proxy, tls }
    }

    /// Runs the stages up to TLS. `stream` is connected to the proxy if there is one, and otherwise to the server.
    pub async fn open(&self, stream: Box<dyn Pipe>) -> Result<Box<dyn Pipe>, StageError> {
        let stream = self.tunnel(stream).await?;
        let Some(tls) = self.tls.clone() else { return Ok(stream) };
        Ok(Box::new(secure(tls, self.host, stream).await.map_err(StageError::Tls)?))
    }

    /// Runs all stages. `bearer` is a token for `Authorization`.
    pub async fn open_websocket(
        &self,
        stream: Box<dyn Pipe>,
        path: &str,
        bearer: Option<&str>,
        limits: WebSocketConfig,
    ) -> Result<WebSocketStream<Box<dyn Pipe>>, StageError> {
        let stream = self.open(stream).await?;
        let request = self.upgrade_request(path, bearer).map_err(StageError::Upgrade)?;
        let (socket, _) = client_async_with_config(request, stream, Some(limits)).await.map_err(StageError::Upgrade)?;
        Ok(socket)
    }

    /// Asks the proxy for a tunnel to the server with `CONNECT`. Without a proxy, it returns `stream` as it is.
    pub(crate) async fn tunnel(&self, stream: Box<dyn Pipe>) -> Result<Box<dyn Pipe>, StageError> {
        let Some(proxy) = self.proxy else { return Ok(stream) };

        let to = host_and_port(self.host, self.port);
        let mut request = Request::connect(&to).header(HOST, &to);
        if let Some(authorization) = &proxy.authorization {
            request = request.header(PROXY_AUTHORIZATION, authorization);
        }

        let broken = |source| StageError::ProxyBroken { proxy: proxy.to_string(), source };
        let response = send(stream, request).await.map_err(broken)?;
        if !response.status().is_success() {
            return Err(StageError::ProxyRefused { proxy: proxy.to_string(), response: Box::new(response.map(drop)) });
        }

        let upgraded = hyper::upgrade::on(response).await.map_err(io::Error::other).map_err(broken)?;
        Ok(Box::new(TokioIo::new(upgraded)))
    }

    pub(crate) fn upgrade_request(&self, path: &str, bearer: Option<&str>) -> Result<Request<()>, Error> {
        let scheme = if self.tls.is_some() { "wss" } else { "ws" };
        let authority = authority(self.host, self.port, self.tls.is_some());
        let mut request = format!("{scheme}://{authority}{path}").into_client_request()?;
        if let Some(token) = bearer {
            request.headers_mut().insert(AUTHORIZATION, HeaderValue::try_from(format!("Bearer {token}"))?);
        }
        Ok(request)
    }
}

/// What rustls objected to. `None` if the connection itself failed.
#[must_use]
pub fn rustls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Runs the TLS handshake with the server `name`.
pub(crate) async fn secure(
    tls: Arc<ClientConfig>,
    name: &str,
    stream: Box<dyn Pipe>,
) -> io::Result<TlsStream<Box<dyn Pipe>>> {
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(tls).connect(name, stream).await
}

/// Sends a request without a body.
pub(crate) async fn send(stream: Box<dyn Pipe>, request: Builder) -> io::Result<Response<Incoming>> {
    let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
    let opened = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = opened.map_err(io::Error::other)?;

    // hyper reads and writes the stream only while its connection future is polled.
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await.map_err(io::Error::other)
}
