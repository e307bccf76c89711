//! Assembles a server. A simulation runs several in one process.
//!
//! `assemble_and_run` binds the ports, opens the node, starts the accounts and spaces on top of it, and then serves
//! HTTP. The caller supplies the *platform*: the network, store, clock and secrets. The *wiring* holds the remaining
//! choices in which a simulated server differs from a real one.

pub(crate) mod ports;
pub(crate) mod services;
mod shutdown;
pub(crate) mod spaces;

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;

use futures_util::FutureExt as _;
use knot_domain::accounts::Accounts;
use knot_domain::certificates::AcmeCertificate;
use knot_domain::coordinator::coordinate;
use knot_domain::spaces::Spaces;
use knot_engine::{Address, Corrupt, NodeKey, Seed};
use knot_http::api::Indexes;
pub use knot_http::api::{Reload, Reloaded};
use knot_http::serve;
use knot_node::Stop;
use knot_node::handle::Handle;
pub use knot_node::handle::WallClock;
use knot_node::net::{BoxedFuture, BoxedNetwork, Network};
use knot_node::storage::{Storage, StorageError};
use knot_node::tasks::first_panic;
use knot_node::tls::ServerTls;
use knot_node::websocket::Dialer;
use knot_node::{Node, NodeOptions, OpenError};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinError, JoinSet};

use self::ports::{ClusterPorts, bind_http, bind_metrics, url};
use self::services::{
    accounts, acme_certificate, api_state, coordinated, engine_config, serving, shared_certificate, split_off_metrics,
    start_leaf_role,
};
use self::shutdown::{drain, stop_in_order};
#[expect(deprecated, reason = "keeps a released name at its path")]
pub use crate::compat::run;
use crate::config::Settings;
use crate::simulated::Simulated;
use crate::wiring::Wiring;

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
    /// The source of the server's randomness. It must be unique per start.
    pub seed: Seed,
    /// The clock for timestamps.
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
    /// The addresses that peers dial, in order of preference.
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
    /// The authorities for the identity provider could not be loaded, for the given reason.
    #[error("{0}; check `ca_file` in [server.oidc]")]
    SignOn(String),
    /// The certificates for the Nomad agent could not be loaded, for the given reason.
    #[error("{0}; check the files in [server.nomad]")]
    Nomad(String),
    /// The port for metrics could not be bound.
    #[error("cannot listen on {address} for metrics: {source}; change `metrics_listen` in [server], or free the port")]
    Metrics {
        /// The address that was tried.
        address: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The authorities for the ACME directory could not be loaded, for the given reason.
    #[error("{0}; check `ca_file` in [server.tls.acme]")]
    Acme(String),
}

impl RunError {
    pub(crate) fn from_panic(panic: JoinError) -> Self {
        Self::Panicked(panic.to_string())
    }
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
pub async fn run_server<N: Network>(
    settings: Settings,
    platform: Platform<N>,
    ready: oneshot::Sender<Running>,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, RunError> {
    let Platform { network, storage, node_key, token, tls, dialer, seed, wall, reload, simulated } = platform;
    let network = BoxedNetwork::new(network);
    let platform = Platform { network, storage, node_key, token, tls, dialer, seed, wall, reload, simulated };
    run_boxed(settings, platform, ready, shutdown).await
}

/// Boxing compiles the future in this crate instead of in each caller.
#[inline(never)]
fn run_boxed(
    settings: Settings,
    platform: Platform<BoxedNetwork>,
    ready: oneshot::Sender<Running>,
    shutdown: watch::Receiver<bool>,
) -> BoxedFuture<'static, Result<Stop, RunError>> {
    Box::pin(assemble_and_run(settings, platform, ready, shutdown))
}

/// Starts the parts of a server from the lowest to the highest, and runs them until the server stops.
async fn assemble_and_run(
    settings: Settings,
    platform: Platform<BoxedNetwork>,
    ready: oneshot::Sender<Running>,
    shutdown: watch::Receiver<bool>,
) -> Result<Stop, RunError> {
    let config = &settings.config;
    let wiring = platform.simulated.as_ref().map_or_else(|| Wiring::real(config, &platform.dialer), Simulated::wiring);
    let network = platform.network.clone();
    let storage = platform.storage.clone();

    let (http, http_addr) = bind_http(&network, &config.listen).await?;
    let metrics_port = bind_metrics(&network, settings.metrics_listen.as_ref()).await?;
    let url = url(config, http_addr);
    let ClusterPorts { sockets, advertised } = ClusterPorts::bind(&network, config).await?;

    let options = NodeOptions {
        engine: engine_config(&settings, &platform, &wiring, &url, &advertised),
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
    node.cap_catch_up(settings.catch_up_kbps.and_then(bytes_per_second));
    for zone in &settings.abandoned_zones {
        node.abandon_zone(zone);
    }
    if config.origin.is_some() {
        node.become_leaf();
    }
    let handle = node.handle();
    let arrivals = node.arrivals();

    let (stop_http, http_stopping) = watch::channel(false);
    let accounts = accounts(&settings, &platform, &wiring, &handle)?;
    if let Some(check) = wiring.origin_check {
        handle.netcheck().set_origin(check);
    }
    let acme = acme_certificate(&settings, &platform, &accounts)?;
    spawn_background_tasks(&settings, &platform, &accounts, acme.clone(), &mut tasks);
    let spaces = spaces::start(&settings, &platform, &accounts, &url, wiring.containers, &mut tasks)?;
    let leaf_role = start_leaf_role(&settings, &platform, &spaces, &accounts, &mut tasks);
    let (indexes, indexing) = Indexes::follow(handle.clone(), accounts.documents().collections().clone(), &config.zone);
    tasks.spawn(indexing.boxed());

    let state = api_state(&settings, &platform, &spaces, &accounts, http_stopping.clone());
    let mut serving = serving(&settings, &platform, state, leaf_role, indexes, arrivals);
    let port_limits = settings.spaces.stream_limits.into();
    if let Some(listener) = metrics_port {
        let feeds_max = 0;
        let metrics = split_off_metrics(&mut serving);
        tasks.spawn(serve::serve_boxed(listener, metrics, feeds_max, port_limits, http_stopping.clone()));
    }
    let accepting = serve::serve_boxed(http, serving, settings.max_feeds as usize, port_limits, http_stopping);
    let http_task = tokio::spawn(async move {
        // Early clients wait in the listener's queue, so none of them meets the self-signed certificate.
        if let Some(acme) = acme {
            Box::pin(acme.load()).await;
        }
        accepting.await;
    });
    let shutdown = drain(shutdown, handle.clone(), config.shutdown_delay);
    let _ = ready.send(Running { handle, accounts, spaces, http: http_addr, url, advertised });

    let (stop_node, node_stopping) = watch::channel(false);
    let node_task = node.spawn(node_stopping);
    let stop = tokio::select! {
        biased;
        panic = first_panic(&mut tasks) => return Err(RunError::from_panic(panic)),
        stop = stop_in_order(shutdown, stop_http, http_task, stop_node, node_task) => stop?,
    };

    tasks.shutdown().await;
    if stop == Stop::StorageFailed {
        return Err(storage.damage().map_or(RunError::StorageFailed, RunError::Storage));
    }
    storage.close()?;
    Ok(stop)
}

fn bytes_per_second(kbps: u32) -> Option<NonZeroU64> {
    NonZeroU64::new(u64::from(kbps) * 1_000 / 8)
}

/// Starts the tasks that follow and maintain the records and documents, and the coordinator.
fn spawn_background_tasks(
    settings: &Settings,
    platform: &Platform<BoxedNetwork>,
    accounts: &Arc<Accounts>,
    acme: Option<Arc<AcmeCertificate>>,
    tasks: &mut JoinSet<()>,
) {
    // Boxed tasks have one type, so tokio's code for a task is compiled once.
    tasks.spawn(accounts.clone().follow().boxed());
    tasks.spawn(accounts.clone().keep().boxed());

    let mut coordinated = coordinated(settings, accounts);
    if let Some(certificate) = shared_certificate(settings, platform.tls.as_ref(), accounts) {
        tasks.spawn(certificate.clone().follow().boxed());
        coordinated.push(certificate);
    }
    if let Some(certificate) = acme {
        tasks.spawn(certificate.clone().follow().boxed());
        coordinated.push(certificate);
    }
    tasks.spawn(coordinate(accounts.clone(), settings.config.coordinator, coordinated).boxed());

    let handle = accounts.handle();
    tasks.spawn(knot_http::web::follow_conflicts(handle.clone()).boxed());
    tasks.spawn(handle.clone().backfill_values().boxed());
}
