//! HTTP requests to other services: an identity provider, a certificate authority, or an object store.
//!
//! Their libraries bring no HTTP client of their own. All three thus trust the same authorities, use the same proxy,
//! and have limits on time and size.
//!
//! This crate is internal, and any release can change it.

#![deny(missing_docs)]

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{HOST, HeaderValue, USER_AGENT};
use hyper::http::uri::Authority;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use knot_netcheck::dial::WebRoute;
use knot_netcheck::proxy::Proxies;
use knot_netcheck::{BoxFuture, Pipe};
use rustls::ClientConfig;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const CONNECTIONS_MAX: usize = 16;

/// Opens a TCP connection to `HOST:PORT`.
pub type Connect = Box<dyn Fn(String) -> BoxFuture<'static, io::Result<Box<dyn Pipe>>> + Send + Sync>;

type BoxedError = Box<dyn std::error::Error + Send + Sync>;

/// The HTTP client for one service. It opens a connection for each request, and follows no redirects.
pub struct Transport {
    connect: Connect,
    tls: Option<Arc<ClientConfig>>,
    allows_http: bool,
    proxies: Proxies,
    connections: Semaphore,
    /// The time limit of a request, including its wait for a free connection.
    timeout: Duration,
    response_bytes_max: usize,
}

impl Transport {
    /// With `tls`, it requests only `https` URLs, through the proxy of the environment. Without, only `http` URLs.
    #[must_use]
    pub fn new(connect: Connect, tls: Option<Arc<ClientConfig>>) -> Self {
        Self {
            connect,
            allows_http: tls.is_none(),
            tls,
            proxies: Proxies::of_environment(),
            connections: Semaphore::new(CONNECTIONS_MAX),
            timeout: TIMEOUT,
            response_bytes_max: RESPONSE_BYTES_MAX,
        }
    }

    /// Also requests `http` URLs.
    #[must_use]
    pub fn with_http(self) -> Self {
        Self { allows_http: true, ..self }
    }

    /// Replaces the limits of 10 s for a request and 1 MiB for its response.
    #[must_use]
    pub fn with_limits(self, timeout: Duration, response_bytes_max: usize) -> Self {
        Self { timeout, response_bytes_max, ..self }
    }

    /// Sends one request and reads the whole response. An error does not name the URL.
    pub async fn send(&self, request: Request<Bytes>) -> io::Result<Response<Bytes>> {
        match timeout(self.timeout, Box::pin(self.exchange(request))).await {
            Ok(response) => response.map_err(io::Error::other),
            Err(_) => {
                let message = format!("no response within {} s", self.timeout.as_secs());
                Err(io::Error::new(io::ErrorKind::TimedOut, message))
            }
        }
    }

    async fn exchange(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, BoxedError> {
        let uri = request.uri().clone();
        let _permit = self.connections.acquire().await?;

        let tls = match uri.scheme_str() {
            Some("https") if self.tls.is_some() => self.tls.clone(),
            Some("http") if self.allows_http => None,
            Some(_) | None => return Err("its scheme differs from that of the configured URL".into()),
        };
        let authority = uri.authority().ok_or("it names no host")?;

        let stream = self.dial(authority, tls).await?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        // Dropping the set closes the connection.
        let mut driver = JoinSet::new();
        driver.spawn(connection);

        // HTTP/1.1 expects the path in the request line, and the host in a header. A signed request has that already.
        *request.uri_mut() = uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
        request.headers_mut().entry(HOST).or_insert(authority.as_str().parse()?);
        request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static("knot"));

        let (head, body) = sender.send_request(request.map(Full::new)).await?.into_parts();
        let body = Limited::new(body, self.response_bytes_max).collect().await?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    /// Connects to the service. Only a connection with TLS goes through the proxy.
    async fn dial(&self, authority: &Authority, tls: Option<Arc<ClientConfig>>) -> Result<Box<dyn Pipe>, BoxedError> {
        let host = authority.host().trim_matches(['[', ']']);
        let default_port = if tls.is_some() { 443 } else { 80 };
        let port = authority.port_u16().unwrap_or(default_port);

        let proxy = if tls.is_some() { self.proxies.select(host, true)? } else { None };
        let first_hop = match &proxy {
            Some(proxy) => proxy.address.to_string(),
            None => format!("{}:{port}", authority.host()),
        };

        let stream = (self.connect)(first_hop).await?;
        Ok(WebRoute::new(host, port, proxy.as_ref(), tls).open(stream).await?)
    }
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").finish_non_exhaustive()
    }
}
