//! Dials peers by WebSocket. The stages after TCP are in [`knot_netcheck::dial`], so that probes take the same path.

pub(super) mod origin;

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};

use hyper::StatusCode;
use knot_netcheck::dial::{StageError, WebRoute, rustls_error};
use knot_netcheck::proxy::{Proxies, Proxy, ProxyError};
use knot_netcheck::{Identity, Key, Pipe, Prober};
use rustls::{CertificateError, ClientConfig, OtherError};
use tokio::time::{Duration, Instant, timeout, timeout_at};
use tokio_tungstenite::tungstenite::Error;

use super::frames::limits;
use super::{PATH, WebSocket};
use crate::address::HostPort;
use crate::endpoint::WebSocketUrl;
use crate::net::Network;
use crate::tls::{ClusterPin, PeerTrust, TlsError, Trust};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit for everything after the TCP connect, including the session handshake.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens WebSockets to other servers.
#[derive(Clone)]
pub struct Dialer {
    trust: Arc<PeerTrust>,
    /// Clones share it, so that new cluster keys reach them all.
    tls: Arc<RwLock<Arc<ClientConfig>>>,
    proxies: Option<Arc<Proxies>>,
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A proxy's address may hold a password.
        f.debug_struct("Dialer").field("proxies", &self.proxies.is_some()).finish_non_exhaustive()
    }
}

/// Whether a connection uses TLS. Peers always do, while a leaf's origin need not.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
}

/// Why a WebSocket to a peer did not open.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error("cannot connect to {proxy}: {source}")]
    ProxyUnreachable { proxy: String, source: io::Error },
    #[error(transparent)]
    ProxyVariable(#[from] ProxyError),
    #[error(transparent)]
    Stage(StageError),
    #[error("{0}")]
    Untrusted(Arc<dyn std::error::Error + Send + Sync>),
    #[error("the peer closed the connection: check the address")]
    Eof,
    #[error("not a knot cluster endpoint (HTTP {0}): check the address and path")]
    NotKnot(StatusCode),
    #[error("no answer within {} s", OPEN_TIMEOUT.as_secs())]
    Timeout,
}

impl From<StageError> for DialError {
    /// Singles out the failures that have a remedy.
    fn from(error: StageError) -> Self {
        // The verifier of peers has put its own explanation into the error of rustls.
        if let StageError::Tls(error) = &error
            && let Some(rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(why)))) =
                rustls_error(error)
        {
            return Self::Untrusted(why.clone());
        }

        match &error {
            StageError::Tls(error) | StageError::Upgrade(Error::Io(error))
                if error.kind() == io::ErrorKind::UnexpectedEof =>
            {
                Self::Eof
            }
            StageError::Upgrade(Error::Http(response)) => Self::NotKnot(response.status()),
            StageError::ProxyRefused { .. }
            | StageError::ProxyBroken { .. }
            | StageError::Tls(_)
            | StageError::Upgrade(_) => Self::Stage(error),
        }
    }
}

impl Dialer {
    /// Creates a dialer that checks certificates as `trust` says, and that uses no proxy.
    pub fn new(trust: &Trust) -> Result<Self, TlsError> {
        let trust = Arc::new(PeerTrust::new(trust)?);
        let tls = Arc::new(RwLock::new(trust.client(Vec::new())?));
        Ok(Self { trust, tls, proxies: None })
    }

    /// Makes this dialer and its clones also accept the certificates that a server vouches for under one of `pins`. They
    /// replace the pins of an earlier call.
    pub fn accept_vouchers(&self, pins: Vec<ClusterPin>) -> Result<(), TlsError> {
        *self.tls.write().unwrap_or_else(PoisonError::into_inner) = self.trust.client(pins)?;
        Ok(())
    }

    /// A prober with this dialer's trust and proxies.
    #[must_use]
    pub fn prober(&self, key: Option<Key>, identity: Identity) -> Prober {
        Prober { tls: Some(self.tls()), use_proxies: self.proxies.is_some(), ..Prober::new(key, identity) }
    }

    /// Honours `https_proxy`, `http_proxy`, `all_proxy` and `no_proxy` as curl does.
    #[must_use]
    pub fn with_proxies_of_environment(self) -> Self {
        Self { proxies: Some(Arc::new(Proxies::of_environment())), ..self }
    }

    /// Whether connections to `url` go through a proxy. An unusable proxy variable counts too, since it rules out a
    /// direct connection.
    pub(crate) fn is_proxied(&self, url: &WebSocketUrl) -> bool {
        !matches!(self.proxy(&url.host, Scheme::Https), Ok(None))
    }

    /// Opens a WebSocket to a peer, and returns it with the deadline for the session handshake. Without a proxy, `ip`
    /// replaces the lookup of the URL's name.
    pub(crate) async fn dial<N: Network>(
        &self,
        network: &N,
        url: &WebSocketUrl,
        ip: Option<IpAddr>,
    ) -> Result<(WebSocket<Box<dyn Pipe>>, Instant), DialError> {
        let proxy = self.proxy(&url.host, Scheme::Https)?;
        let stream = connect_first_hop(network, proxy.as_ref(), &url.host, ip).await?;

        let deadline = Instant::now() + OPEN_TIMEOUT;
        let route = self.route(&url.host, proxy.as_ref(), Scheme::Https);
        let path = format!("{}{PATH}", url.prefix);
        let opened = timeout_at(deadline, route.open_websocket(stream, &path, None, limits())).await;
        let socket = opened.map_err(|_| DialError::Timeout)??;
        Ok((WebSocket::new(socket), deadline))
    }

    fn tls(&self) -> Arc<ClientConfig> {
        self.tls.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The proxy for `to`, or `None` for a direct connection.
    fn proxy(&self, to: &HostPort, scheme: Scheme) -> Result<Option<Proxy>, ProxyError> {
        let Some(proxies) = &self.proxies else { return Ok(None) };
        proxies.select(to.host(), scheme == Scheme::Https)
    }

    fn route<'a>(&self, to: &'a HostPort, proxy: Option<&'a Proxy>, scheme: Scheme) -> WebRoute<'a> {
        let tls = (scheme == Scheme::Https).then(|| self.tls());
        WebRoute::new(to.host(), to.port(), proxy, tls)
    }
}

/// Connects to the proxy if there is one, and otherwise to `ip` or to `host`.
async fn connect_first_hop<N: Network>(
    network: &N,
    proxy: Option<&Proxy>,
    host: &HostPort,
    ip: Option<IpAddr>,
) -> Result<Box<dyn Pipe>, DialError> {
    let address = match (proxy, ip) {
        (Some(proxy), _) => proxy.address.to_string(),
        (None, Some(ip)) => SocketAddr::new(ip, host.port()).to_string(),
        (None, None) => host.to_string(),
    };

    let (stream, _) = connect(network, &address).await.map_err(|source| match proxy {
        Some(proxy) => DialError::ProxyUnreachable { proxy: proxy.to_string(), source },
        None => DialError::Connect(source),
    })?;
    Ok(Box::new(stream))
}

/// Resolves `to`, and tries each address in order. If none connects, it returns the last error.
#[doc(hidden)]
pub async fn connect<N: Network>(network: &N, to: &str) -> io::Result<(N::Stream, SocketAddr)> {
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
