//! A client's settings.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use crate::client::{Client, Settings};
use crate::error::Error;
use crate::failover::{Failover, Observer};
use crate::routing::{HttpProxy, Routing, RoutingError};
use crate::url::ServerUrl;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds a [`Client`]. Start with [`Client::builder`].
#[derive(Default)]
#[must_use]
pub struct ClientBuilder {
    urls: Vec<String>,
    token: Option<String>,
    authorities: Vec<Vec<u8>>,
    fixed: FixedRouting,
    routing: Option<Box<dyn Routing>>,
    connect_timeout: Option<Duration>,
    response_timeout: Option<Duration>,
    closes_connections: bool,
    observer: Option<Observer>,
}

/// The same route for every server.
#[derive(Default)]
struct FixedRouting {
    tls: Option<Arc<ClientConfig>>,
    proxy: Option<HttpProxy>,
}

impl ClientBuilder {
    /// Adds a server, such as `https://knot1.internal:3000`. All must belong to one cluster. The client starts with the
    /// first that is ready.
    pub fn server(mut self, url: impl AsRef<str>) -> Self {
        self.urls.push(url.as_ref().to_owned());
        self
    }

    /// Adds several servers.
    pub fn servers(self, urls: impl IntoIterator<Item: AsRef<str>>) -> Self {
        urls.into_iter().fold(self, Self::server)
    }

    /// Authenticates with an API token, a session or an admin token. An admin token is valid only on its own server.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self { token: Some(token.into()), ..self }
    }

    /// Trusts the certificates in `pem`, besides the system's: a private authority, or a server's own `cert.pem`.
    pub fn ca_certificate(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.authorities.push(pem.into());
        self
    }

    /// Uses these TLS settings instead of the system's certificates and [`ca_certificate`](Self::ca_certificate).
    pub fn tls_config(mut self, config: Arc<ClientConfig>) -> Self {
        self.fixed.tls = Some(config);
        self
    }

    /// Connects through `proxy`. The client does not read `HTTPS_PROXY` or any other proxy variable.
    pub fn proxy(mut self, proxy: HttpProxy) -> Self {
        self.fixed.proxy = Some(proxy);
        self
    }

    /// Lets `routing` choose the proxy and TLS settings of each connection, instead of the methods above.
    pub fn routing(self, routing: impl Routing) -> Self {
        Self { routing: Some(Box::new(routing)), ..self }
    }

    /// Limits the time to open a connection, including TLS. The default is 5 s.
    pub fn connect_timeout(self, limit: Duration) -> Self {
        Self { connect_timeout: Some(limit), ..self }
    }

    /// Limits the wait for one server's response, and then for its body. The default is 30 s.
    ///
    /// A server waits up to 5 s for the writes of a causal token. With a shorter limit, a server that is behind looks
    /// unreachable.
    pub fn response_timeout(self, limit: Duration) -> Self {
        Self { response_timeout: Some(limit), ..self }
    }

    /// Opens a connection for each request. Use it if the runtime stands still between calls, or differs between them.
    pub fn without_connection_reuse(self) -> Self {
        Self { closes_connections: true, ..self }
    }

    /// Calls `observer` whenever the client passes over a server, so that you can log it. It must not block.
    pub fn on_failover(self, observer: impl Fn(Failover) + Send + Sync + 'static) -> Self {
        Self { observer: Some(Box::new(observer)), ..self }
    }

    /// Checks the settings. It does not connect.
    pub fn build(self) -> Result<Client, Error> {
        let urls: Vec<ServerUrl> = self.urls.iter().map(|url| url.parse()).collect::<Result<_, _>>()?;
        if urls.is_empty() {
            return Err(Error::NoServer);
        }

        let mut fixed = self.fixed;
        if self.routing.is_none() && fixed.tls.is_none() && urls.iter().any(ServerUrl::is_tls) {
            fixed.tls = Some(tls_config(&self.authorities)?);
        }

        let settings = Settings {
            routing: self.routing.unwrap_or_else(|| Box::new(fixed)),
            connect_timeout: self.connect_timeout.unwrap_or(CONNECT_TIMEOUT),
            response_timeout: self.response_timeout.unwrap_or(RESPONSE_TIMEOUT),
            reuses_connections: !self.closes_connections,
            observer: self.observer,
        };

        let client = Client::new(urls, settings);
        match self.token {
            Some(token) => client.with_token(&token),
            None => Ok(client),
        }
    }
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder").field("urls", &self.urls).finish_non_exhaustive()
    }
}

impl Routing for FixedRouting {
    fn tls(&self, _: &ServerUrl) -> Result<Arc<ClientConfig>, RoutingError> {
        Ok(self.tls.clone().expect("`build` sets up TLS if any server uses it"))
    }

    fn proxy(&self, _: &ServerUrl) -> Result<Option<HttpProxy>, RoutingError> {
        Ok(self.proxy.clone())
    }
}

/// Builds TLS settings that trust the PEM texts in `authorities`, and the system's certificates.
fn tls_config(authorities: &[Vec<u8>]) -> Result<Arc<ClientConfig>, Error> {
    let mut roots = RootCertStore::empty();
    for pem in authorities {
        let before = roots.len();
        for certificate in CertificateDer::pem_slice_iter(pem) {
            let certificate = certificate.map_err(|error| invalid_tls(&error))?;
            roots.add(certificate).map_err(|error| invalid_tls(&error))?;
        }
        if roots.len() == before {
            return Err(invalid_tls(&"the PEM text holds no certificate"));
        }
    }
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| invalid_tls(&error))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

fn invalid_tls(why: &dyn fmt::Display) -> Error {
    Error::InvalidTls(why.to_string())
}
