//! Assembles a server. A simulation runs several in one process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use knot_domain::accounts::{Accounts, Passwords};
use knot_domain::certificates::SharedCertificate;
use knot_domain::coordinator::{Task, coordinate};
use knot_domain::leaves::{self, Hub, Origin, Report, Uplink};
use knot_domain::spaces::Spaces;
use knot_engine::{Address, Corrupt, Limits, NodeKey, Seed, membership};
use knot_http::api::{self, ApiState, Indexes, LeafRole};
pub use knot_http::api::{Reload, Reloaded};
use knot_http::metrics::Metrics;
use knot_http::serve::{self, Serving};
use knot_node::Stop;
use knot_node::handle::Handle;
pub use knot_node::handle::WallClock;
use knot_node::net::{BoxedFuture, BoxedNetwork, Listener, Network};
use knot_node::storage::{Storage, StorageError};
use knot_node::tls::ServerTls;
use knot_node::websocket::{Arrival, Dialer};
use knot_node::{Node, NodeOptions, OpenError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinError, JoinHandle, JoinSet};

use crate::backups::ScheduledBackup;
use crate::config::{self, ApiConfig, ClusterConfig, Config, Endpoint, HostPort, OriginConfig};
use crate::simulated::Simulated;
use crate::wiring::Wiring;

pub(crate) const SHARED_WITHOUT_EFFECT: &str =
    "`shared` in [server.tls] has no effect: it requires TLS and a cluster key";
/// A server's environment.
pub struct Platform<N> {
    /// The operating system's network, or a simulated one.
    pub network: N,
    /// The store, already open.
    pub storage: Arc<dyn Storage>,
    /// The private key that proves this node's identity to its peers.
    pub node_key: NodeKey,
    /// The HTTP API's admin token.
    pub token: Arc<str>,
    /// `None` if the API serves plain HTTP.
    pub tls: Option<ServerTls>,
    /// Opens WebSockets to peers, or to a leaf's origin.
    pub dialer: Dialer,
    /// Must be unique per start.
    pub seed: Seed,
    /// Used for timestamps.
    pub wall: WallClock,
    /// Receives the API's requests to reload the configuration. `None` if reloading is not supported.
    pub reload: Option<Reload>,
    /// The simulator's controls. `None` in production.
    pub simulated: Option<Simulated>,
}

impl<N> std::fmt::Debug for Platform<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Platform").field("node_key", &self.node_key).finish_non_exhaustive()
    }
}

/// Handles of a running server.
#[derive(Clone, Debug)]
pub struct Running {
    /// Reads and edits documents without the HTTP API.
    pub handle: Handle,
    /// Users, roles, tokens and logins.
    pub accounts: Arc<Accounts>,
    /// The service that manages spaces.
    pub spaces: Arc<Spaces>,
    /// The address that the HTTP API is bound to, with the actual port.
    pub http: SocketAddr,
    /// The API's public URL: the configured one, or else a derived one.
    pub url: String,
    /// In order of preference.
    pub advertised: Vec<Address>,
}

/// Why a server could not start serving, or stopped unasked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// The HTTP port could not be bound.
    #[error("cannot listen on {address} for HTTP: {source}; change `listen` in [server], or free the port")]
    Http {
        /// The address that was tried.
        address: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The TCP or UDP port for peers could not be bound.
    #[error(
        "cannot listen on {address} for other servers: {source}; change `bind_addr` in [server.cluster], or free the port"
    )]
    Cluster {
        /// The address that was tried.
        address: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// Argon2 rejected the configured cost.
    #[error("invalid password hashing parameters: {0}; change [server.accounts]")]
    Passwords(#[from] argon2::Error),
    /// The operating system refused to create a thread.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    /// The store could not be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Stored data that the server needs at startup cannot be decoded.
    #[error(transparent)]
    Corrupt(#[from] Corrupt),
    /// A task panicked. Holds a description of the panic.
    #[error("a server task panicked, which is a bug in knot: {0}")]
    Panicked(String),
    /// The store failed while the server was running.
    #[error("storage failed: nothing after the failure was acknowledged; restart the server to recover")]
    StorageFailed,
}

impl From<OpenError> for RunError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Thread(error) => Self::Thread(error),
            OpenError::Storage(error) => Self::Storage(error),
            OpenError::Corrupt(error) => Self::Corrupt(error),
        }
    }
}

/// Runs until shutdown, retirement, storage failure or a panic in a background task. Sends `ready` once serving.
pub async fn run<N: Network>(
    config: Config,
    platform: Platform<N>,
    ready: oneshot::Sender<Running>,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, RunError> {
    run_all((config, ApiConfig::default()), platform, ready, shutdown).await
}

/// Like [`run`], with the settings that have no field in [`Config`].
pub(crate) async fn run_all<N: Network>(
    config: (Config, ApiConfig),
    platform: Platform<N>,
    ready: oneshot::Sender<Running>,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, RunError> {
    let Platform { network, storage, node_key, token, tls, dialer, seed, wall, reload, simulated } = platform;
    let network = BoxedNetwork::new(network);
    let platform = Platform { network, storage, node_key, token, tls, dialer, seed, wall, reload, simulated };
    run_boxed(config, platform, ready, shutdown).await
}

/// Boxing compiles the future in this crate instead of in each caller.
#[inline(never)]
fn run_boxed(
    config: (Config, ApiConfig),
    platform: Platform<BoxedNetwork>,
    ready: oneshot::Sender<Running>,
    shutdown: watch::Receiver<bool>,
) -> BoxedFuture<'static, Result<Stop, RunError>> {
    Box::pin(run_server(config, platform, ready, shutdown))
}

async fn run_server(
    (config, api_config): (Config, ApiConfig),
    platform: Platform<BoxedNetwork>,
    ready: oneshot::Sender<Running>,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, RunError> {
    let wiring = platform.simulated.as_ref().map_or_else(|| Wiring::real(&config, &platform.dialer), Simulated::wiring);
    let network = platform.network.clone();
    let storage = platform.storage.clone();
    let http = listen(&network, &config.listen)
        .await
        .map_err(|source| RunError::Http { address: config.listen.to_string(), source })?;
    let http_addr =
        http.local_addr().map_err(|source| RunError::Http { address: config.listen.to_string(), source })?;
    let url = url(&config, http_addr);
    let mut advertised = Vec::new();
    let mut sockets = None;
    if let Some(cluster) = &config.cluster {
        let mut bound = None;
        if let Some(bind_addr) = &cluster.bind_addr {
            let (datagrams, listener, at) = bind_cluster(&network, bind_addr)
                .await
                .map_err(|source| RunError::Cluster { address: bind_addr.to_string(), source })?;
            bound = Some(at);
            sockets = Some((datagrams, listener));
        }
        advertised = advertise(cluster, bound);
    }
    let options = NodeOptions {
        engine: engine_config(&config, &platform, &wiring, &url, &advertised),
        retention: config.retention.clone(),
        peers: config.cluster.iter().flat_map(|cluster| &cluster.peers).map(Address::from).collect(),
        compression: config.cluster.as_ref().is_some_and(|cluster| cluster.compression),
        network,
        sockets,
        dialer: platform.dialer.clone(),
        storage: storage.clone(),
        seed: platform.seed,
        wall: platform.wall.clone(),
        hooks: wiring.hooks.clone(),
    };
    let mut tasks = JoinSet::new();
    let mut node = Node::open(options, &mut tasks)?;
    if config.origin.is_some() {
        node.become_leaf();
    }
    let (handle, arrivals) = (node.handle(), node.arrivals());
    let (stopping, stopped) = watch::channel(false);
    let accounts = accounts(&config, &platform, &wiring, &handle)?;
    if let Some(check) = wiring.origin_check {
        handle.netcheck().set_origin(check);
    }
    tasks.spawn(accounts.clone().follow());
    tasks.spawn(accounts.clone().keep());
    let mut coordinated = coordinated(&config, &accounts);
    if let Some(certificate) = shared_certificate(&config, platform.tls.as_ref(), &accounts) {
        tasks.spawn(certificate.clone().follow());
        coordinated.push(certificate);
    }
    tasks.spawn(coordinate(accounts.clone(), config.coordinator, coordinated));
    tasks.spawn(knot_http::web::follow_conflicts(handle.clone()));
    tasks.spawn(handle.clone().backfill_values());
    let node_id = platform.node_key.node_id().to_string();
    let spaces = Spaces::new(accounts.clone(), node_id, &config.zone, &url, platform.wall.clone());
    let spaces = Arc::new(spaces.with_server_variables(config.server_variables.clone()));
    if let Some(source) = wiring.containers {
        tasks.spawn(spaces.clone().host(source, cluster_name(&config), config.cluster.is_none()));
    }
    tasks.spawn(spaces.clone().serve_streams());
    let leaf_role = start_leaf_role(&config, &platform, &spaces, &accounts, &mut tasks);
    let (indexes, indexing) = Indexes::follow(handle.clone(), accounts.documents().collections().clone(), &config.zone);
    tasks.spawn(indexing);
    let mut serving = serving(&config, &platform, &spaces, &accounts, (leaf_role, indexes), arrivals, stopped.clone());
    serving.router = api::allow_origins(serving.router, &api_config.cors_origins);
    let http_task = tokio::spawn(serve::serve(http, serving, stopped));
    let shutdown = drain(shutdown, handle.clone(), config.shutdown_delay);
    let _ = ready.send(Running { handle, accounts, spaces, http: http_addr, url, advertised });
    let (leave, left) = watch::channel(false);
    let driving = node.spawn(left);
    let stop = tokio::select! {
        biased;
        error = first_panic(&mut tasks) => return Err(error),
        stop = stop_in_order(shutdown, stopping, http_task, leave, driving) => stop?,
    };
    tasks.shutdown().await;
    if stop == Stop::StorageFailed {
        return Err(storage.damage().map_or(RunError::StorageFailed, RunError::Storage));
    }
    storage.close()?;
    Ok(stop)
}

/// Waits until one of `tasks` panics. A task may also finish.
///
/// The caller stops the server. Restarting only the task would reuse state that the panic may have left inconsistent.
pub(crate) async fn first_panic(tasks: &mut JoinSet<()>) -> RunError {
    while let Some(ended) = tasks.join_next().await {
        if let Some(error) = ended.err().filter(JoinError::is_panic) {
            return RunError::Panicked(error.to_string());
        }
    }
    std::future::pending().await
}

/// Waits for shutdown, then gives load balancers time to notice.
async fn drain(mut shutdown: watch::Receiver<bool>, handle: Handle, delay: Duration) {
    // A dropped sender also means shutdown.
    let _ = shutdown.wait_for(|stop| *stop).await;
    if !delay.is_zero() {
        tracing::info!(?delay, "draining: /readyz fails, and requests are still served");
        handle.drain();
        tokio::time::sleep(delay).await;
    }
}

/// Drains HTTP requests before the driver leaves the cluster.
async fn stop_in_order(
    shutdown: impl Future<Output = ()>,
    stopping: watch::Sender<bool>,
    mut http: JoinHandle<()>,
    leave: watch::Sender<bool>,
    mut driving: JoinHandle<Stop>,
) -> Result<Stop, RunError> {
    let panicked = |error: JoinError| RunError::Panicked(error.to_string());
    let stop = tokio::select! {
        biased;
        stop = &mut driving => Some(stop.map_err(panicked)?),
        () = shutdown => None,
        ended = &mut http => return Err(RunError::Panicked(format!("the HTTP server ended: {ended:?}"))),
    };
    stopping.send_replace(true);
    http.await.map_err(panicked)?;
    leave.send_replace(true);
    match stop {
        Some(stop) => Ok(stop),
        None => driving.await.map_err(panicked),
    }
}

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

const PORT_TRIES: usize = 16;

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

fn engine_config<N>(
    config: &Config,
    platform: &Platform<N>,
    wiring: &Wiring,
    url: &str,
    advertised: &[Address],
) -> knot_engine::Config {
    let defaults = membership::Config::default();
    let cluster = config.cluster.as_ref();
    let mut tuned = knot_engine::Config {
        node_key: platform.node_key.clone(),
        name: config.name.clone(),
        zone: config.zone.clone(),
        addresses: advertised.to_vec(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        url: url.to_owned(),
        cluster_name: cluster_name(config),
        cluster_keys: cluster.map(|cluster| cluster.keys.clone()),
        membership: membership::Config {
            failed_retention: cluster.map_or(defaults.failed_retention, |cluster| cluster.failed_retention),
            ..defaults
        },
        limits: Limits::default(),
    };
    (wiring.tune)(&mut tuned);
    tuned
}

fn shared_certificate(
    config: &Config,
    tls: Option<&ServerTls>,
    accounts: &Arc<Accounts>,
) -> Option<Arc<SharedCertificate>> {
    if !config.shared_certificate {
        return None;
    }
    let (Some(tls), Some(source), Some(_)) = (tls, config.tls.clone(), &config.cluster) else {
        tracing::warn!("{SHARED_WITHOUT_EFFECT}");
        return None;
    };
    Some(Arc::new(SharedCertificate::new(accounts.clone(), source, config.data_dir.clone(), tls.certificate.clone())))
}

fn cluster_name(config: &Config) -> String {
    config.cluster.as_ref().map_or_else(|| "knot".to_owned(), |cluster| cluster.name.clone())
}

fn accounts<N>(
    config: &Config,
    platform: &Platform<N>,
    wiring: &Wiring,
    handle: &Handle,
) -> Result<Arc<Accounts>, RunError> {
    let passwords = Passwords::new(config.password_cost, wiring.hashes_inline)?;
    let wall = platform.wall.clone();
    let defect = wiring.hooks.as_ref().and_then(|hooks| hooks.defect);
    let accounts = Accounts::new(handle.clone(), passwords, wall, &platform.seed, &config.zone);
    let accounts = accounts.retaining(config.retention.clone(), config.login_history);
    let accounts = accounts.adding_starter_records(wiring.adds_starter_records);
    Ok(Arc::new(accounts.revealing_tokens(config.reveal_tokens).with(defect)))
}

fn start_leaf_role(
    config: &Config,
    platform: &Platform<BoxedNetwork>,
    spaces: &Arc<Spaces>,
    accounts: &Arc<Accounts>,
    tasks: &mut JoinSet<()>,
) -> LeafRole {
    let Some(OriginConfig { server, token, collections, offline_login, .. }) = config.origin.clone() else {
        let is_allowed = config.allow_leaf_nodes && config.cluster.iter().all(|cluster| cluster.allow_leaf_nodes);
        let hub = Hub::new(accounts.clone(), is_allowed);
        tasks.spawn(hub.clone().run());
        return LeafRole::Hub(hub);
    };
    let origin = Origin { server: server.to_string(), token, collections: collections.clone() };
    let dial = leaves::dial(platform.dialer.clone(), platform.network.clone());
    let report =
        Report { name: config.name.clone(), version: env!("CARGO_PKG_VERSION").to_owned(), spaces: Vec::new() };
    let uplink = Uplink::new(accounts.clone(), origin, dial, report);
    tasks.spawn(leaves::attach(uplink.clone(), accounts.clone(), spaces.clone(), offline_login));
    tasks.spawn(uplink.clone().run());
    LeafRole::Leaf { uplink, collections }
}

fn coordinated(config: &Config, accounts: &Arc<Accounts>) -> Vec<Arc<dyn Task>> {
    let mut tasks: Vec<Arc<dyn Task>> = Vec::new();
    if let Some(config) = config.backup.clone() {
        tasks.push(Arc::new(ScheduledBackup { config, accounts: accounts.clone() }));
    }
    tasks
}

fn serving<N>(
    config: &Config,
    platform: &Platform<N>,
    spaces: &Arc<Spaces>,
    accounts: &Arc<Accounts>,
    (leaf_role, indexes): (LeafRole, Indexes),
    arrivals: mpsc::Sender<Arrival>,
    stopping: watch::Receiver<bool>,
) -> Serving {
    let mut stream_prefixes = Vec::new();
    for url in config.cluster.iter().flat_map(|cluster| &cluster.advertise_addr).filter_map(Endpoint::websocket) {
        // A proxy may or may not strip the prefix.
        stream_prefixes.extend([String::new(), url.prefix.clone()]);
    }
    let metrics = Arc::new(Metrics::default());
    let state = ApiState {
        handle: accounts.handle().clone(),
        accounts: accounts.clone(),
        spaces: spaces.clone(),
        trusted_proxies: config.trusted_proxies.clone().into(),
        token: platform.token.clone(),
        name: config.name.as_str().into(),
        zone: config.zone.as_str().into(),
        version: env!("CARGO_PKG_VERSION").into(),
        started: tokio::time::Instant::now(),
        wall: platform.wall.clone(),
        metrics: metrics.clone(),
        certificate: platform.tls.as_ref().map(|tls| tls.certificate.clone()),
        stopping,
        reload: platform.reload.clone(),
        stream_prefixes,
        is_clustered: config.cluster.is_some(),
        limits: api::Limits::default(),
    };
    let router = api::router_with(leaf_role, indexes, state);
    Serving {
        router,
        tls: platform.tls.as_ref().map(|tls| tls.config.clone()),
        arrivals: Some(arrivals),
        metrics,
        limits: serve::Limits::default(),
    }
}

fn url(config: &Config, bound: SocketAddr) -> String {
    if let Some(url) = &config.url {
        return url.clone();
    }
    let scheme = if config.tls.is_some() { "https" } else { "http" };
    let host =
        if bound.ip().is_unspecified() { config::first_address().to_string() } else { config.listen.host().to_owned() };
    format!("{scheme}://{}", HostPort::new(&host, bound.port()))
}

#[cfg(test)]
mod tests;
