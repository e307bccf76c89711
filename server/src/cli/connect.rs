//! One HTTP/1.1 connection. Uses hyper and rustls directly, to avoid a second HTTP stack.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::PROXY_AUTHORIZATION;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use knot_netcheck::proxy::{Proxies, Proxy};
use knot_node::net::BoxedStream;
use knot_node::tls::local_client_tls;
use knot_node::websocket::open_tunnel;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::client::ClientError;
use super::write_first::WriteFirst;
use crate::config::HostPort;

/// Includes the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) url: String,
    pub(super) tls: bool,
    pub(super) host: String,
    pub(super) port: u16,
    /// The local server's listen address, tried before `host`.
    pub(super) local: Option<HostPort>,
    pub(super) own_certificate: Option<PathBuf>,
    /// False for the server of the local configuration.
    pub(super) uses_proxies: bool,
}

impl Endpoint {
    /// Parses one or more comma-separated URLs.
    pub(super) fn parse_list(urls: &str) -> Result<Vec<Self>, ClientError> {
        let listed = urls.split(',').map(str::trim).filter(|url| !url.is_empty());
        let endpoints: Vec<Self> = listed.map(Self::parse).collect::<Result<_, _>>()?;
        if endpoints.is_empty() { Err(ClientError::BadUrl(urls.to_owned())) } else { Ok(endpoints) }
    }

    pub(super) fn parse(url: &str) -> Result<Self, ClientError> {
        let wrong = || ClientError::BadUrl(url.to_owned());
        let uri: hyper::Uri = url.parse().map_err(|_| wrong())?;
        let tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(wrong()),
        };
        if !uri.path().trim_end_matches('/').is_empty() || uri.query().is_some() {
            return Err(wrong());
        }
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(wrong)?;
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let port = match authority.strip_prefix(host).ok_or_else(wrong)? {
            "" if tls => 443,
            "" => 80,
            port => port.strip_prefix(':').and_then(|port| port.parse().ok()).filter(|p| *p != 0).ok_or_else(wrong)?,
        };
        Ok(Self {
            url: url.trim_end_matches('/').to_owned(),
            tls,
            host: host.trim_matches(['[', ']']).to_owned(),
            port,
            local: None,
            own_certificate: None,
            uses_proxies: true,
        })
    }

    pub(super) fn is_local(&self) -> bool {
        self.local.is_some() || HostPort::new(&self.host, self.port).is_loopback()
    }

    pub(super) fn authority(&self) -> &str {
        self.url.split_once("://").map_or("", |(_, authority)| authority)
    }

    fn proxy(&self) -> Result<Option<Proxy>, ClientError> {
        if !self.uses_proxies {
            return Ok(None);
        }
        let proxy = Proxies::of_environment().select(&self.host, self.tls);
        proxy.map_err(|error| ClientError::Proxy { url: self.url.clone(), why: error.to_string() })
    }

    fn unreachable_by_proxy(&self, why: String) -> ClientError {
        self.unreachable(io::Error::other(ProxyFailure(why)))
    }

    fn unreachable(&self, source: io::Error) -> ClientError {
        ClientError::Unreachable { url: self.url.clone(), source }
    }
}

/// Marks an I/O error that concerns the proxy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ProxyFailure(String);

pub(super) fn is_through_proxy(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<ProxyFailure>())
}

/// Returns a tunnel for TLS, and the connection to the proxy itself for plain HTTP.
async fn dial_proxy(proxy: &Proxy, endpoint: &Endpoint) -> Result<BoxedStream, ClientError> {
    let connected = TcpStream::connect((proxy.address.host.as_str(), proxy.address.port)).await;
    let stream =
        connected.map_err(|error| endpoint.unreachable_by_proxy(format!("cannot connect to {proxy}: {error}")))?;
    let _ = stream.set_nodelay(true);
    if !endpoint.tls {
        return Ok(Box::new(stream));
    }
    let tunnel = open_tunnel(proxy, Box::new(stream), &HostPort::new(&endpoint.host, endpoint.port)).await;
    tunnel.map_err(|error| endpoint.unreachable_by_proxy(error.to_string()))
}

async fn dial(endpoint: &Endpoint) -> io::Result<TcpStream> {
    if let Some(local) = &endpoint.local
        && let Ok(stream) = TcpStream::connect((local.host(), local.port())).await
    {
        return Ok(stream);
    }
    TcpStream::connect((endpoint.host.as_str(), endpoint.port)).await
}

#[derive(Debug)]
pub(super) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    driver: JoinSet<()>,
    /// The proxy that forwards plain HTTP requests.
    forwarder: Option<Proxy>,
}

/// A streaming response, which keeps the connection open.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) head: hyper::http::response::Parts,
    pub(super) body: Incoming,
    _driver: JoinSet<()>,
}

impl Connection {
    pub(super) async fn open(endpoint: &Endpoint, trusted: &[PathBuf]) -> Result<Self, ClientError> {
        let proxy = endpoint.proxy()?;
        timeout(CONNECT_TIMEOUT, Self::connect(endpoint, proxy.as_ref(), trusted)).await.unwrap_or_else(|_| {
            Err(match &proxy {
                Some(proxy) => endpoint.unreachable_by_proxy(format!("timed out through {proxy}")),
                None => endpoint.unreachable(io::ErrorKind::TimedOut.into()),
            })
        })
    }

    async fn connect(endpoint: &Endpoint, proxy: Option<&Proxy>, trusted: &[PathBuf]) -> Result<Self, ClientError> {
        let stream: BoxedStream = match proxy {
            Some(proxy) => dial_proxy(proxy, endpoint).await?,
            None => {
                let stream = dial(endpoint).await.map_err(|source| endpoint.unreachable(source))?;
                let _ = stream.set_nodelay(true);
                Box::new(stream)
            }
        };
        if !endpoint.tls {
            return Ok(Self { forwarder: proxy.cloned(), ..Self::over(endpoint, stream).await? });
        }
        let connector = TlsConnector::from(local_client_tls(trusted, endpoint.own_certificate.as_deref())?);
        let name =
            ServerName::try_from(endpoint.host.clone()).map_err(|_| ClientError::BadUrl(endpoint.url.clone()))?;
        let stream = connector.connect(name, stream).await.map_err(|source| {
            let url = endpoint.url.clone();
            match source.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(rustls::Error::InvalidMessage(_)) => ClientError::WrongScheme { url },
                Some(_) => ClientError::Untrusted { url, source },
                None => endpoint.unreachable(source),
            }
        })?;
        Self::over(endpoint, stream).await
    }

    pub(super) async fn over(
        endpoint: &Endpoint,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Self, ClientError> {
        let (sender, connection) = http1::handshake(TokioIo::new(WriteFirst::new(stream)))
            .await
            .map_err(|error| endpoint.unreachable(io::Error::other(error)))?;
        let mut driver = JoinSet::new();
        driver.spawn(async move {
            // Errors surface in the response.
            let _ = connection.await;
        });
        Ok(Self { sender, driver, forwarder: None })
    }

    pub(super) async fn send(
        mut self,
        endpoint: &Endpoint,
        mut request: Request<Full<Bytes>>,
        wait: Duration,
    ) -> Result<Answer, ClientError> {
        if let Some(proxy) = &self.forwarder {
            let absolute = format!("{}{}", endpoint.url, request.uri());
            *request.uri_mut() = absolute.parse().map_err(|_| ClientError::Unsendable("the path"))?;
            request.headers_mut().extend(proxy.authorization.clone().map(|value| (PROXY_AUTHORIZATION, value)));
        }
        let answered = timeout(wait, self.sender.send_request(request)).await;
        let response =
            answered.map_err(|_| endpoint.unreachable(io::ErrorKind::TimedOut.into()))?.map_err(|error| match error
                .is_parse()
            {
                true => ClientError::WrongScheme { url: endpoint.url.clone() },
                false => endpoint.unreachable(io::Error::other(error)),
            })?;
        let (head, body) = response.into_parts();
        if let Some(proxy) = self.forwarder.filter(|_| head.status == StatusCode::PROXY_AUTHENTICATION_REQUIRED) {
            return Err(endpoint.unreachable_by_proxy(format!("{proxy} refused the request: {}", head.status)));
        }
        Ok(Answer { head, body, _driver: self.driver })
    }
}
