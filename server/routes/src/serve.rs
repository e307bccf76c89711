//! Accepts HTTP connections within their limits, and drains them at shutdown.
//!
//! The module `connection` serves each in a task of its own. No task outlives [`serve`].

mod activity;
mod capacity;
mod connection;
mod exchange;
mod pool;
mod ports;
mod repoll;
mod streams;
mod takeover;
mod unread;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use knot_node::net::{BoxedFuture, BoxedListener, BoxedStream, Listener};
use knot_node::websocket::Arrival;
use rustix::io::Errno;
use tokio::sync::{mpsc, watch};
use tokio::task::{Id, JoinSet};
use tokio::time::{sleep, timeout};

use self::activity::Activity;
use self::capacity::{Capacity, three_quarters};
use self::connection::{refuse, serve_connection};
use self::pool::{Full, Pool, Room};
pub(crate) use self::ports::ClientConnection;
use self::ports::PortClients;
#[doc(hidden)]
pub use self::ports::PortLimits;
use self::streams::Streams;
pub(crate) use self::takeover::Takeover;
use crate::api;
use crate::api::state::stopped;
use crate::metrics::Metrics;

/// Maximum open connections besides event streams and the clients of spaces' ports. At the limit, a new connection
/// evicts a waiting one or gets a 503.
/// An open file limit below 2,048 lowers it to half of that limit, leaving descriptors for peers and storage.
pub const CONNECTIONS_MAX: usize = 1_024;
/// Maximum connections per IPv4 address or IPv6 /64, excluding WebSockets and event streams. High,
/// because a reverse proxy is one host.
pub const CONNECTIONS_A_HOST_MAX: usize = 768;
/// Maximum concurrent 503 refusals. Further connections are dropped.
pub const REFUSALS_MAX: usize = 64;
/// Deadline for a request head, from its first byte or, for the first request, from accept.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Keep-alive timeout.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a write may stall.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// TLS handshake deadline.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Grace period for in-flight requests.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum request head size. hyper rejects larger heads with an empty response.
pub const HEAD_BYTES_MAX: usize = 64 << 10;

/// The child modules log under this module's path, by which released log filters select their lines.
const LOG_TARGET: &str = module_path!();

/// Backoff after a failed accept.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Connection limits that only tests override.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// See [`CONNECTIONS_MAX`].
    pub connections_max: usize,
    /// See [`CONNECTIONS_A_HOST_MAX`].
    pub connections_a_host_max: usize,
    /// See [`HEADER_TIMEOUT`].
    pub header_timeout: Duration,
    /// See [`IDLE_TIMEOUT`].
    pub idle_timeout: Duration,
    /// See [`WRITE_TIMEOUT`].
    pub write_timeout: Duration,
    /// See [`HANDSHAKE_TIMEOUT`].
    pub handshake_timeout: Duration,
    /// See [`SHUTDOWN_TIMEOUT`].
    pub shutdown_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: CONNECTIONS_MAX,
            connections_a_host_max: CONNECTIONS_A_HOST_MAX,
            header_timeout: HEADER_TIMEOUT,
            idle_timeout: IDLE_TIMEOUT,
            write_timeout: WRITE_TIMEOUT,
            handshake_timeout: HANDSHAKE_TIMEOUT,
            shutdown_timeout: SHUTDOWN_TIMEOUT,
        }
    }
}

/// Listener settings.
#[derive(Clone, Debug)]
pub struct Serving {
    /// Request handlers.
    pub router: Router,
    /// `None` for plain HTTP.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// Receives upgraded WebSockets. They are closed if the channel is full.
    pub arrivals: Option<mpsc::Sender<Arrival>>,
    /// Connection metrics.
    pub metrics: Arc<Metrics>,
    /// Connection limits.
    pub limits: Limits,
}

/// What the tasks of all connections share.
struct ConnectionContext {
    serving: Serving,
    streams: Streams,
    port_clients: PortClients,
    shutdown: watch::Receiver<bool>,
}

/// Serves until `shutdown` becomes true or closes, then drains requests within [`Limits::shutdown_timeout`].
///
/// It admits three event streams for every four [other connections](Limits::connections_max).
pub async fn serve<L: Listener>(listener: L, serving: Serving, shutdown: watch::Receiver<bool>) {
    let feeds_max = three_quarters(serving.limits.connections_max);
    serve_boxed(BoxedListener::new(listener), serving, feeds_max, PortLimits::default(), shutdown).await;
}

/// Like [`serve`], for up to `feeds_max` event streams, and for the clients that `ports` allows. Boxing
/// compiles the future in this crate instead of in each caller.
#[doc(hidden)]
#[inline(never)]
pub fn serve_boxed(
    listener: BoxedListener,
    serving: Serving,
    feeds_max: usize,
    ports: PortLimits,
    shutdown: watch::Receiver<bool>,
) -> BoxedFuture<'static, ()> {
    Box::pin(accept(listener, serving, feeds_max, ports, shutdown))
}

async fn accept(
    mut listener: BoxedListener,
    serving: Serving,
    feeds_max: usize,
    ports: PortLimits,
    mut shutdown: watch::Receiver<bool>,
) {
    let mut acceptor = Acceptor::new(serving, feeds_max, ports, shutdown.clone());
    loop {
        let accepted = tokio::select! {
            biased;
            () = stopped(&mut shutdown) => break,
            Some(ended) = acceptor.connections.join_next_with_id() => {
                acceptor.on_closed(ended.map_or_else(|error| error.id(), |(id, ())| id));
                continue;
            }
            Some(_) = acceptor.refusals.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((io, peer)) => acceptor.on_connection(io, peer),
            Err(error) => {
                acceptor.on_accept_error(&error);
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }

    drop(listener);
    acceptor.drain().await;
}

/// The state of the accept loop. It owns the task of each connection.
struct Acceptor {
    /// The tasks that send a 503 to a refused client.
    refusals: JoinSet<()>,
    connections: JoinSet<()>,
    context: Arc<ConnectionContext>,
    pool: Pool,
    capacity: Capacity,
    files_max: usize,
    has_warned_of_file_limit: bool,
}

impl Acceptor {
    fn new(serving: Serving, feeds_max: usize, ports: PortLimits, shutdown: watch::Receiver<bool>) -> Self {
        let files_max = files_max();
        let capacity = Capacity::new(&serving.limits, feeds_max, ports, files_max);
        let streams = Streams::new(capacity.streams);
        let port_clients = PortClients::new(capacity.ports);
        let pool = Pool::new(capacity, streams.clone(), port_clients.clone());
        Self {
            refusals: JoinSet::new(),
            connections: JoinSet::new(),
            context: Arc::new(ConnectionContext { serving, streams, port_clients, shutdown }),
            pool,
            capacity,
            files_max,
            has_warned_of_file_limit: false,
        }
    }

    fn on_connection(&mut self, io: BoxedStream, peer: SocketAddr) {
        let room = self.pool.make_room(peer.ip());
        // An eviction counts as a refusal too: either way, one client loses its connection.
        if room != Ok(Room::Free) {
            self.context.serving.metrics.on_connection_refused();
            let is_limited_by_files = self.capacity.requests.all < self.context.serving.limits.connections_max;
            if is_limited_by_files {
                self.warn_of_file_limit();
            }
        }

        match room {
            Ok(Room::Free | Room::AfterEviction) => self.admit(io, peer),
            Err(full) => self.reject(io, peer, full),
        }
    }

    fn admit(&mut self, io: BoxedStream, peer: SocketAddr) {
        let activity = Arc::new(Activity::new());
        let task = self.connections.spawn(serve_connection(io, peer, Arc::clone(&self.context), Arc::clone(&activity)));
        self.pool.enter(peer.ip(), activity, task);
        self.context.serving.metrics.set_connections(self.pool.len());
    }

    /// Closes a connection. It gets a 503 first, unless that would take a TLS handshake or too many tasks.
    fn reject(&mut self, io: BoxedStream, peer: SocketAddr, full: Full) {
        tracing::debug!(%peer, ?full, "connection refused: limit reached");
        if self.context.serving.tls.is_none() && self.refusals.len() < REFUSALS_MAX {
            let response = match full {
                Full::All => api::too_many_connections(self.capacity.requests.all),
                Full::Host => api::too_many_of_one_host(self.capacity.requests.per_host),
            };
            self.refusals.spawn(refuse(io, response));
        }
    }

    fn on_closed(&mut self, task: Id) {
        self.pool.leave(task);
        self.context.serving.metrics.set_connections(self.pool.len());
    }

    fn on_accept_error(&mut self, error: &io::Error) {
        tracing::debug!(%error, "cannot accept a connection");
        if is_out_of_files(error) {
            self.warn_of_file_limit();
            // This frees a descriptor for the next attempt.
            self.pool.close_waiting(None);
        }
    }

    fn warn_of_file_limit(&mut self) {
        if self.has_warned_of_file_limit {
            return;
        }
        self.has_warned_of_file_limit = true;
        tracing::warn!(
            files_max = self.files_max,
            "refusing clients at the open file limit: raise it with LimitNOFILE= (systemd), `ulimit -n` (shell) or `--ulimit nofile=` (container), then restart"
        );
    }

    /// Lets the open connections finish their requests within the grace period, and then aborts the rest.
    async fn drain(&mut self) {
        let grace = self.context.serving.limits.shutdown_timeout;
        let finish = async { while self.connections.join_next().await.is_some() {} };
        if timeout(grace, finish).await.is_err() {
            tracing::info!(open = self.connections.len(), "closing connections whose requests did not finish in time");
        }
        self.connections.shutdown().await;
        self.refusals.shutdown().await;
    }
}

fn files_max() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX)
}

fn is_out_of_files(error: &io::Error) -> bool {
    let errno = error.raw_os_error();
    [Errno::MFILE, Errno::NFILE].iter().any(|full| errno == Some(full.raw_os_error()))
}
