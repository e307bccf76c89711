//! Dials TCP, an optional proxy, TLS and the WebSocket upgrade.

pub(super) mod origin;

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper::header::{HOST, PROXY_AUTHORIZATION};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use knot_netcheck::proxy::{Proxies, Proxy, ProxyError};
use knot_netcheck::{Identity, Key, Prober};
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, OtherError};
use tokio::time::{Duration, Instant, timeout, timeout_at};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_tungstenite::client_async_with_config;
use tokio_tungstenite::tungstenite::Error;

use super::accept::Pipe;
use super::frames::limits;
use super::{PATH, WebSocket};
use crate::address::HostPort;
use crate::endpoint::WebSocketUrl;
use crate::net::{BoxedStream, Network};
use crate::tls::Trust;
use crate::tls::{self, TlsError};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Covers everything after the TCP connect, including the session handshake.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens WebSockets to other servers.
#[derive(Clone)]
pub struct Dialer {
    tls: Arc<ClientConfig>,
    proxies: Option<Arc<Proxies>>,
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A proxy's address may hold a password.
        f.debug_struct("Dialer").field("proxies", &self.proxies.is_some()).finish_non_exhaustive()
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("cannot connect to {proxy}: {source}")]
    ProxyUnreachable { proxy: String, source: io::Error },
    #[error(transparent)]
    ProxyVariable(#[from] ProxyError),
    #[error("{proxy} refused the connection: {status}")]
    ProxyRefused { proxy: String, status: StatusCode },
    #[error("{proxy} sent an invalid response: {source}")]
    ProxyBroken { proxy: String, source: hyper::Error },
    #[error("{0}")]
    Untrusted(Arc<dyn std::error::Error + Send + Sync>),
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    #[error("the peer closed the connection: check the address")]
    Eof,
    #[error("not a knot cluster endpoint (HTTP {0}): check the address and path")]
    NotKnot(StatusCode),
    #[error("WebSocket handshake failed: {0}")]
    WebSocket(Error),
    #[error("no answer within {} s", OPEN_TIMEOUT.as_secs())]
    Timeout,
}

impl DialError {
    fn of_tls(error: io::Error) -> Self {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(why)))) => {
                Self::Untrusted(why.clone())
            }
            _ if error.kind() == io::ErrorKind::UnexpectedEof => Self::Eof,
            _ => Self::Tls(error),
        }
    }
}

type Open = WebSocket<TlsStream<Box<dyn Pipe>>>;

impl Dialer {
    /// Uses no proxy.
    pub fn new(trust: &Trust) -> Result<Self, TlsError> {
        Ok(Self { tls: tls::peer_tls(trust)?, proxies: None })
    }

    /// A prober with this dialer's trust and proxies.
    #[must_use]
    pub fn prober(&self, key: Option<Key>, identity: Identity) -> Prober {
        Prober { tls: Some(self.tls.clone()), use_proxies: self.proxies.is_some(), ..Prober::new(key, identity) }
    }

    /// Honours `https_proxy`, `http_proxy`, `all_proxy` and `no_proxy` as curl does.
    #[must_use]
    pub fn with_proxies_of_environment(self) -> Self {
        Self { proxies: Some(Arc::new(Proxies::of_environment())), ..self }
    }

    /// An unusable proxy variable counts too, since it rules out a direct connection.
    pub(crate) fn is_proxied(&self, url: &WebSocketUrl) -> bool {
        !matches!(self.proxy(&url.host, true), Ok(None))
    }

    /// Without a proxy, `ip` replaces the lookup of the URL's name. Also returns the handshake deadline.
    pub(crate) async fn dial<N: Network>(
        &self,
        network: &N,
        url: &WebSocketUrl,
        ip: Option<IpAddr>,
    ) -> Result<(Open, Instant), DialError> {
        let proxy = self.proxy(&url.host, true)?;
        let first = match (&proxy, ip) {
            (Some(proxy), _) => proxy.address.to_string(),
            (None, Some(ip)) => SocketAddr::new(ip, url.host.port()).to_string(),
            (None, None) => url.host.to_string(),
        };
        let (stream, _) = connect(network, &first).await.map_err(|source| match &proxy {
            Some(proxy) => DialError::ProxyUnreachable { proxy: proxy.to_string(), source },
            None => DialError::Connect(source),
        })?;
        let deadline = Instant::now() + OPEN_TIMEOUT;
        let opening = async {
            let stream: Box<dyn Pipe> = match &proxy {
                Some(proxy) => tunnel(proxy, stream, &url.host).await?,
                None => Box::new(stream),
            };
            self.open(stream, url).await
        };
        let opened = timeout_at(deadline, opening).await.map_err(|_| DialError::Timeout)?;
        Ok((opened?, deadline))
    }

    fn proxy(&self, to: &HostPort, is_tls: bool) -> Result<Option<Proxy>, ProxyError> {
        self.proxies.as_ref().map_or(Ok(None), |proxies| proxies.select(to.host(), is_tls))
    }

    async fn open(&self, stream: Box<dyn Pipe>, url: &WebSocketUrl) -> Result<Open, DialError> {
        let host = ServerName::try_from(url.host.host().to_owned())
            .map_err(|error| DialError::Tls(io::Error::other(error)))?;
        let stream = TlsConnector::from(self.tls.clone()).connect(host, stream).await.map_err(DialError::of_tls)?;
        let uri = format!("wss://{}{}{PATH}", url.authority(), url.prefix).parse::<Uri>();
        let uri = uri.map_err(|error| DialError::WebSocket(Error::HttpFormat(error.into())))?;
        match client_async_with_config(uri, stream, Some(limits())).await {
            Ok((stream, _)) => Ok(WebSocket::new(stream)),
            Err(Error::Http(answer)) => Err(DialError::NotKnot(answer.status())),
            Err(Error::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Err(DialError::Eof),
            Err(error) => Err(DialError::WebSocket(error)),
        }
    }
}

/// Asks `proxy` to connect `stream` to `to`. The caller sets the deadline.
#[doc(hidden)]
pub async fn open_tunnel(proxy: &Proxy, stream: BoxedStream, to: &HostPort) -> io::Result<BoxedStream> {
    Ok(Box::new(tunnel(proxy, stream, to).await.map_err(io::Error::other)?))
}

async fn tunnel(proxy: &Proxy, stream: impl Pipe + 'static, to: &HostPort) -> Result<Box<dyn Pipe>, DialError> {
    let broken = |source| DialError::ProxyBroken { proxy: proxy.to_string(), source };
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
    tokio::spawn(connection.with_upgrades());
    let mut request = Request::connect(to.to_string()).header(HOST, to.to_string());
    if let Some(authorization) = &proxy.authorization {
        request = request.header(PROXY_AUTHORIZATION, authorization);
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(|error| DialError::Connect(io::Error::other(error)))?;
    let answer = sender.send_request(request).await.map_err(broken)?;
    if !answer.status().is_success() {
        return Err(DialError::ProxyRefused { proxy: proxy.to_string(), status: answer.status() });
    }
    Ok(Box::new(TokioIo::new(hyper::upgrade::on(answer).await.map_err(broken)?)))
}

/// Tries each resolved address in order.
pub(crate) async fn connect<N: Network>(network: &N, to: &str) -> io::Result<(N::Stream, SocketAddr)> {
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    let addresses = match to.parse() {
        Ok(numeric) => vec![numeric],
        Err(_) => network.resolve(to).await?,
    };
    for address in addresses {
        match timeout(CONNECT_TIMEOUT, network.connect(address)).await {
            Ok(Ok(stream)) => return Ok((stream, address)),
            Ok(Err(error)) => failure = error,
            Err(_) => failure = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(failure)
}
