//! The connections to the agent of `[server.nomad]`.

use std::error::Error;
use std::io;
use std::sync::Arc;

use knot_domain::spaces::nomad::{Agent, Connection};
use knot_netcheck::dial::WebRoute;
use knot_node::net::BoxedNetwork;
use knot_node::tls::client_tls;
use knot_node::websocket::connect;
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::config::spaces::nomad::NomadSettings;
use crate::run::RunError;

/// Loads the certificates for the agent, and describes how to connect to it. This opens no connection.
pub(crate) fn agent(settings: &NomadSettings, network: BoxedNetwork) -> Result<Agent, RunError> {
    let url = &settings.url;
    let tls = if url.scheme() == "https" {
        Some(tls(settings).map_err(|error| RunError::Nomad(error.to_string()))?)
    } else {
        None
    };
    let host = url.host_str().unwrap_or_default().to_owned();
    let port = url.port_or_known_default().unwrap_or_default();

    Ok(Agent {
        url: url.origin().ascii_serialization(),
        connect: Box::new(move || {
            let network = network.clone();
            let host = host.clone();
            let tls = tls.clone();
            Box::pin(async move {
                let stream = Box::new(connect(&network, &format!("{host}:{port}")).await?.0);
                let stream = WebRoute::new(host.trim_matches(['[', ']']), port, None, tls).open(stream).await;
                Ok(Box::new(stream.map_err(io::Error::other)?) as Box<dyn Connection>)
            })
        }),
        token: settings.token.as_ref().map(|token| token.reveal().to_owned()),
        namespace: settings.namespace.clone(),
        placement_timeout: settings.placement_timeout,
    })
}

/// Loads the authorities to trust, and the client certificate if there is one.
fn tls(settings: &NomadSettings) -> Result<Arc<ClientConfig>, Box<dyn Error>> {
    let mut config = client_tls(settings.ca_file.as_slice())?;
    if let Some((certificate, key)) = &settings.identity {
        let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
        let chain = chain.map_err(|error| format!("{}: {error}", certificate.display()))?;
        let key = PrivateKeyDer::from_pem_file(key).map_err(|error| format!("{}: {error}", key.display()))?;
        let identity = CertifiedKey::from_der(chain, key, config.crypto_provider())?;
        Arc::make_mut(&mut config).client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(identity));
    }
    Ok(config)
}
