//! Binds the configured addresses, and derives the addresses that clients and peers use.

use std::net::SocketAddr;

use knot_engine::Address;
use knot_node::net::{BoxedDatagrams, BoxedListener, BoxedNetwork, Listener, Network, bind_udp_and_tcp, resolve};

use super::RunError;
use crate::config::{self, ClusterConfig, Config, HostPort};

/// How peers reach this server. Both fields are empty outside a cluster.
pub(super) struct ClusterPorts {
    /// The UDP socket and the TCP listener. `None` if peers connect only by WebSocket.
    pub(super) sockets: Option<(BoxedDatagrams, BoxedListener)>,
    pub(super) advertised: Vec<Address>,
}

impl ClusterPorts {
    pub(super) async fn bind(network: &BoxedNetwork, config: &Config) -> Result<Self, RunError> {
        let Some(cluster) = &config.cluster else { return Ok(Self { sockets: None, advertised: Vec::new() }) };
        let Some(bind_addr) = &cluster.bind_addr else {
            return Ok(Self { sockets: None, advertised: advertise(cluster, None) });
        };

        let (datagrams, listener, bound) = bind_cluster(network, bind_addr)
            .await
            .map_err(|source| RunError::Cluster { address: bind_addr.to_string(), source })?;
        Ok(Self { sockets: Some((datagrams, listener)), advertised: advertise(cluster, Some(bound)) })
    }
}

/// Binds the port of the HTTP API. Also returns the actual address, which tells the port chosen for port 0.
pub(super) async fn bind_http(network: &BoxedNetwork, at: &HostPort) -> Result<(BoxedListener, SocketAddr), RunError> {
    let failed = |source| RunError::Http { address: at.to_string(), source };
    let listener = listen(network, at).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

pub(super) async fn bind_metrics<N: Network>(
    network: &N,
    at: Option<&HostPort>,
) -> Result<Option<N::Listener>, RunError> {
    let Some(at) = at else { return Ok(None) };
    let listener = listen(network, at).await;
    listener.map(Some).map_err(|source| RunError::Metrics { address: at.to_string(), source })
}

/// Binds and releases the configured addresses.
pub(crate) async fn check_addresses<N: Network>(
    network: &N,
    config: &Config,
    metrics: Option<&HostPort>,
) -> Result<(), RunError> {
    let http = listen(network, &config.listen).await;
    // Held as the server holds it, so that no other address can take the same port.
    let _http = http.map_err(|source| RunError::Http { address: config.listen.to_string(), source })?;
    let _metrics = bind_metrics(network, metrics).await?;
    if let Some(bind_addr) = config.cluster.as_ref().and_then(|cluster| cluster.bind_addr.as_ref()) {
        let bound = bind_cluster(network, bind_addr).await;
        bound.map_err(|source| RunError::Cluster { address: bind_addr.to_string(), source })?;
    }
    Ok(())
}

/// Listens on the first address of `at` that can be bound.
pub(crate) async fn listen<N: Network>(network: &N, at: &HostPort) -> std::io::Result<N::Listener> {
    let mut failure = std::io::Error::new(std::io::ErrorKind::NotFound, "the name has no address");
    for address in resolve(network, at).await? {
        match network.listen(address).await {
            Ok(listener) => return Ok(listener),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Resolves `bind_addr`, and binds UDP and TCP on one port. Also returns the bound address.
pub(crate) async fn bind_cluster<N: Network>(
    network: &N,
    bind_addr: &HostPort,
) -> std::io::Result<(N::Datagrams, N::Listener, SocketAddr)> {
    let candidates = resolve(network, bind_addr).await?;
    bind_udp_and_tcp(network, candidates).await
}

/// The addresses that peers should dial: the configured ones, or else one derived from the `bound` address.
pub(crate) fn advertise(cluster: &ClusterConfig, bound: Option<SocketAddr>) -> Vec<Address> {
    let configured: Vec<Address> = cluster.advertise_addr.iter().map(Address::from).collect();
    if !configured.is_empty() {
        return configured;
    }
    let Some(bound) = bound else { return Vec::new() };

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

/// The public URL of the API: the configured one, or else one derived from the `bound` address.
pub(super) fn url(config: &Config, bound: SocketAddr) -> String {
    if let Some(url) = &config.url {
        return url.clone();
    }
    let scheme = if config.tls.is_some() { "https" } else { "http" };
    let host =
        if bound.ip().is_unspecified() { config::first_address().to_string() } else { config.listen.host().to_owned() };
    format!("{scheme}://{}", HostPort::new(&host, bound.port()))
}
