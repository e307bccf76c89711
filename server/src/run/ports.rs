//! Binds the configured addresses, and derives the addresses that clients and peers use.

use std::net::SocketAddr;

use knot_engine::Address;
use knot_node::net::{Listener, Network};

use super::RunError;
use crate::config::{self, ClusterConfig, Config, HostPort};

const PORT_TRIES: usize = 16;

/// Binds and releases the configured addresses.
pub(crate) async fn check_addresses<N: Network>(network: &N, config: &Config) -> Result<(), RunError> {
    let http = listen(network, &config.listen).await;
    // Held as the server holds it, so that a cluster address cannot take the same port.
    let _http = http.map_err(|source| RunError::Http { address: config.listen.to_string(), source })?;
    if let Some(bind_addr) = config.cluster.as_ref().and_then(|cluster| cluster.bind_addr.as_ref()) {
        let bound = bind_cluster(network, bind_addr).await;
        bound.map_err(|source| RunError::Cluster { address: bind_addr.to_string(), source })?;
    }
    Ok(())
}

pub(crate) async fn listen<N: Network>(network: &N, at: &HostPort) -> std::io::Result<N::Listener> {
    let mut failure = std::io::Error::new(std::io::ErrorKind::NotFound, "the name has no address");
    for address in addresses(network, at).await? {
        match network.listen(address).await {
            Ok(listener) => return Ok(listener),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Port 0 selects a port that is free for both TCP and UDP.
pub(crate) async fn bind_cluster<N: Network>(
    network: &N,
    bind_addr: &HostPort,
) -> std::io::Result<(N::Datagrams, N::Listener, SocketAddr)> {
    let mut failure = std::io::Error::new(std::io::ErrorKind::NotFound, "the name has no address");
    for address in addresses(network, bind_addr).await? {
        for _ in 0..if address.port() == 0 { PORT_TRIES } else { 1 } {
            let listener = match network.listen_for_servers(address).await {
                Ok(listener) => listener,
                Err(error) => {
                    failure = error;
                    continue;
                }
            };
            let bound = listener.local_addr()?;
            match network.bind(bound).await {
                Ok(datagrams) => return Ok((datagrams, listener, bound)),
                Err(error) => failure = error,
            }
        }
    }
    Err(failure)
}

pub(crate) async fn addresses<N: Network>(network: &N, of: &HostPort) -> std::io::Result<Vec<SocketAddr>> {
    match of.ip() {
        Some(ip) => Ok(vec![SocketAddr::new(ip, of.port())]),
        None => network.resolve(&of.to_string()).await,
    }
}

pub(crate) fn advertise(cluster: &ClusterConfig, bound: Option<SocketAddr>) -> Vec<Address> {
    let configured: Vec<Address> = cluster.advertise_addr.iter().map(Address::from).collect();
    let Some(bound) = bound.filter(|_| configured.is_empty()) else { return configured };
    let ip = if bound.ip().is_unspecified() { config::first_address() } else { bound.ip() };
    let address = Address::from(SocketAddr::new(ip, bound.port()).to_string().as_str());
    if ip.is_loopback() && cluster.peers.iter().any(|peer| !peer.host().is_loopback()) {
        tracing::warn!(
            %address,
            "no `advertise_addr` in [server.cluster], and this machine has no external address: advertising loopback, which peers cannot reach; set `advertise_addr`"
        );
    } else {
        tracing::info!(%address, "no `advertise_addr` in [server.cluster]: advertising the detected address");
    }
    vec![address]
}

pub(super) fn url(config: &Config, bound: SocketAddr) -> String {
    if let Some(url) = &config.url {
        return url.clone();
    }
    let scheme = if config.tls.is_some() { "https" } else { "http" };
    let host =
        if bound.ip().is_unspecified() { config::first_address().to_string() } else { config.listen.host().to_owned() };
    format!("{scheme}://{}", HostPort::new(&host, bound.port()))
}
