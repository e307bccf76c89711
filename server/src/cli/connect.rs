//! How the CLI reaches a server: the local listen address, the proxy variables and the local certificates.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Request, Response};
use knot_client::{HttpConnection, HttpProxy, Routing, RoutingError, ServerUrl, StreamedBody};
use knot_netcheck::proxy::Proxies;
use knot_node::tls::local_client_tls;
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncWrite};

use super::client::{ClientError, translate};
use crate::config::HostPort;

/// A server's URL, and how this machine reaches it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) url: String,
    pub(super) tls: bool,
    pub(super) server: ServerUrl,
    /// The local server's listen address, tried before the URL's host.
    pub(super) local: Option<HostPort>,
    /// The certificate file of the local server, if the URL may belong to that server.
    pub(super) own_certificate: Option<PathBuf>,
    /// Whether the proxy variables apply. They do not for the server of the local configuration.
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
        let server: ServerUrl = url.parse().map_err(translate)?;
        let url = server.to_string();
        let tls = server.is_tls();
        Ok(Self { url, tls, server, local: None, own_certificate: None, uses_proxies: true })
    }

    pub(super) fn is_local(&self) -> bool {
        self.local.is_some() || HostPort::new(self.server.host(), self.server.port()).is_loopback()
    }

    /// Sends one request over a stream that the command has opened itself.
    pub(super) async fn send_over(
        &self,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        request: Request<Full<Bytes>>,
        wait: Duration,
    ) -> Result<Answer, ClientError> {
        let connection = HttpConnection::over(&self.server, stream).await.map_err(translate)?;
        connection.send(request, wait).await.map(Answer::from).map_err(translate)
    }
}

/// Reads the certificates for each connection, because a starting server may still create them.
pub(super) struct LocalRouting {
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) trusted: Vec<PathBuf>,
}

impl LocalRouting {
    fn endpoint(&self, url: &ServerUrl) -> &Endpoint {
        self.endpoints.iter().find(|endpoint| endpoint.server == *url).expect("the client has only these servers")
    }
}

impl Routing for LocalRouting {
    fn tls(&self, url: &ServerUrl) -> Result<Arc<ClientConfig>, RoutingError> {
        Ok(local_client_tls(&self.trusted, self.endpoint(url).own_certificate.as_deref()).map_err(ClientError::Tls)?)
    }

    fn proxy(&self, url: &ServerUrl) -> Result<Option<HttpProxy>, RoutingError> {
        if !self.endpoint(url).uses_proxies {
            return Ok(None);
        }
        let proxy = Proxies::of_environment().select(url.host(), url.is_tls());
        let proxy = proxy.map_err(|error| ClientError::Proxy { url: url.to_string(), why: error.to_string() })?;
        let Some(proxy) = proxy else { return Ok(None) };

        let mut route = HttpProxy::new(&proxy.address.host, proxy.address.port).named(proxy.to_string());
        if let Some(authorization) = proxy.authorization {
            route = route.authorization(authorization);
        }
        Ok(Some(route))
    }

    fn shortcut(&self, url: &ServerUrl) -> Option<(String, u16)> {
        self.endpoint(url).local.as_ref().map(|local| (local.host().to_owned(), local.port()))
    }
}

/// A streaming response, which keeps the connection open.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) head: hyper::http::response::Parts,
    pub(super) body: StreamedBody,
}

impl From<Response<StreamedBody>> for Answer {
    fn from(response: Response<StreamedBody>) -> Self {
        let (head, body) = response.into_parts();
        Self { head, body }
    }
}
