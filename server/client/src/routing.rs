//! Opens the stream to a server: directly or through a proxy, with or without TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::Request;
use hyper::client::conn::http1;
use hyper::header::{HOST, HeaderValue, PROXY_AUTHORIZATION};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::connection::HttpConnection;
use crate::error::Error;
use crate::url::ServerUrl;

/// Any error of a [`Routing`].
pub type RoutingError = Box<dyn std::error::Error + Send + Sync>;

/// Decides for each new connection how to reach its server.
///
/// Most applications need only the methods of [`ClientBuilder`](crate::ClientBuilder), which apply to all servers.
pub trait Routing: Send + Sync + 'static {
    /// The TLS settings for an `https` server.
    fn tls(&self, url: &ServerUrl) -> Result<Arc<ClientConfig>, RoutingError>;

    /// The proxy to use. By default, connections are direct.
    fn proxy(&self, _url: &ServerUrl) -> Result<Option<HttpProxy>, RoutingError> {
        Ok(None)
    }

    /// A host and port that a direct connection tries before those of the URL. The certificate must still fit the URL.
    fn shortcut(&self, _url: &ServerUrl) -> Option<(String, u16)> {
        None
    }
}

/// An HTTP proxy. It tunnels `https` with `CONNECT`, and forwards plain `http`.
#[derive(Clone, Debug)]
pub struct HttpProxy {
    host: String,
    port: u16,
    pub(crate) name: String,
    pub(crate) authorization: Option<HeaderValue>,
}

impl HttpProxy {
    /// A proxy that needs no credentials.
    #[must_use]
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        let host = host.into();
        Self { name: format!("the proxy {}", authority(&host, port)), host, port, authorization: None }
    }

    /// Sends this value as `Proxy-Authorization`.
    #[must_use]
    pub fn authorization(self, mut value: HeaderValue) -> Self {
        value.set_sensitive(true);
        Self { authorization: Some(value), ..self }
    }

    /// What error messages call it, instead of `the proxy HOST:PORT`.
    #[must_use]
    pub fn named(self, name: impl Into<String>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Asks the proxy at the other end of `stream` for a tunnel to `url`.
    async fn tunnel(&self, stream: TcpStream, url: &ServerUrl) -> Result<Upgraded, String> {
        let broken = |error: hyper::Error| format!("{} sent an invalid response: {error}", self.name);
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
        let mut driver = JoinSet::new();
        driver.spawn(connection.with_upgrades());

        let to = authority(url.host(), url.port());
        let mut request = Request::connect(&to).header(HOST, &to);
        if let Some(authorization) = &self.authorization {
            request = request.header(PROXY_AUTHORIZATION, authorization);
        }
        let request = request.body(Empty::<Bytes>::new()).map_err(|error| error.to_string())?;

        let response = sender.send_request(request).await.map_err(broken)?;
        if !response.status().is_success() {
            return Err(format!("{} refused the connection: {}", self.name, response.status()));
        }
        hyper::upgrade::on(response).await.map_err(broken)
    }
}

/// Opens a connection to `url`. `limit` includes the proxy and the TLS handshake.
pub(crate) async fn connect(routing: &dyn Routing, url: &ServerUrl, limit: Duration) -> Result<HttpConnection, Error> {
    match routing.proxy(url).map_err(|source| Error::Routing { url: url.clone(), source })? {
        None => {
            let connected = timeout(limit, connect_directly(routing, url)).await;
            connected.map_err(|_| Error::unreachable(url, io::ErrorKind::TimedOut))?
        }
        Some(proxy) => {
            let connected = timeout(limit, connect_through(&proxy, routing, url)).await;
            connected
                .map_err(|_| Error::Proxy { url: url.clone(), why: format!("timed out through {}", proxy.name) })?
        }
    }
}

async fn connect_directly(routing: &dyn Routing, url: &ServerUrl) -> Result<HttpConnection, Error> {
    let shortcut = match routing.shortcut(url) {
        Some((host, port)) => dial(&host, port).await.ok(),
        None => None,
    };
    let stream = match shortcut {
        Some(stream) => stream,
        None => dial(url.host(), url.port()).await.map_err(|source| Error::unreachable(url, source))?,
    };
    if url.is_tls() { start_tls(routing, url, stream).await } else { HttpConnection::over(url, stream).await }
}

async fn connect_through(proxy: &HttpProxy, routing: &dyn Routing, url: &ServerUrl) -> Result<HttpConnection, Error> {
    let failed = |why| Error::Proxy { url: url.clone(), why };
    let stream = dial(&proxy.host, proxy.port).await;
    let stream = stream.map_err(|error| failed(format!("cannot connect to {}: {error}", proxy.name)))?;
    if url.is_tls() {
        let tunnel = proxy.tunnel(stream, url).await.map_err(failed)?;
        start_tls(routing, url, TokioIo::new(tunnel)).await
    } else {
        Ok(HttpConnection::over(url, stream).await?.forwarded_by(proxy.clone()))
    }
}

async fn dial(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(&knot_lookup::host(host, port).await?[..]).await?;
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

async fn start_tls(
    routing: &dyn Routing,
    url: &ServerUrl,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<HttpConnection, Error> {
    let config = routing.tls(url).map_err(|source| Error::Routing { url: url.clone(), source })?;
    let name = ServerName::try_from(url.host().to_owned()).map_err(|_| Error::InvalidUrl(url.to_string()))?;

    let handshake = Box::pin(TlsConnector::from(config).connect(name, stream));
    let stream = handshake.await.map_err(|source| handshake_error(url, source))?;
    HttpConnection::over(url, Box::new(stream)).await
}

fn handshake_error(url: &ServerUrl, source: io::Error) -> Error {
    match source.get_ref().and_then(|inner| inner.downcast_ref()) {
        // The server has answered, but not in TLS.
        Some(rustls::Error::InvalidMessage(_)) => Error::WrongScheme(url.clone()),
        Some(_) => Error::Untrusted { url: url.clone(), source },
        None => Error::unreachable(url, source),
    }
}

fn authority(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
