//! The HTTP/1.1 connection loop: TLS, connection limits, timeouts and shutdown around hyper.
//!
//! One coarse ticker per connection enforces the timeouts, so requests need no timers. No task outlives [`serve`].

mod activity;
mod capacity;
mod exchange;
mod pool;
mod repoll;
mod streams;
mod takeover;
mod unread;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use knot_node::net::{BoxedFuture, BoxedListener, BoxedStream, Listener};
use knot_node::websocket::{Arrival, LeafUpgrade, Switched};
use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::task::{Id, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_rustls::TlsAcceptor;

use self::activity::{Activity, Overdue, Watched};
use self::capacity::{Capacity, three_quarters};
use self::exchange::{RequestBody, ResponseBody};
use self::pool::{Full, Pool, Room};
use self::repoll::Repoll;
use self::streams::{Streams, is_event_stream};
pub(crate) use self::takeover::Takeover;
use crate::api;
use crate::api::state::stopped;
use crate::metrics::Metrics;

/// Maximum open connections besides event streams. At the limit, a new connection evicts a waiting one or gets a 503.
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

const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes drained from a refused client. Closing with unread data would reset the connection and lose the response.
const REFUSAL_BYTES_MAX: u64 = 64 << 10;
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
    shutdown: watch::Receiver<bool>,
}

/// Serves until `shutdown` becomes true or closes, then drains requests within [`Limits::shutdown_timeout`].
///
/// It admits three event streams for every four [other connections](Limits::connections_max).
pub async fn serve<L: Listener>(listener: L, serving: Serving, shutdown: watch::Receiver<bool>) {
    let feeds_max = three_quarters(serving.limits.connections_max);
    serve_boxed(BoxedListener::new(listener), serving, feeds_max, shutdown).await;
}

/// Like [`serve`], for up to `feeds_max` event streams. Boxing compiles the future in this crate instead of in each
/// caller.
#[doc(hidden)]
#[inline(never)]
pub fn serve_boxed(
    listener: BoxedListener,
    serving: Serving,
    feeds_max: usize,
    shutdown: watch::Receiver<bool>,
) -> BoxedFuture<'static, ()> {
    Box::pin(accept(listener, serving, feeds_max, shutdown))
}

async fn accept(mut listener: BoxedListener, serving: Serving, feeds_max: usize, mut shutdown: watch::Receiver<bool>) {
    let mut acceptor = Acceptor::new(serving, feeds_max, shutdown.clone());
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
    fn new(serving: Serving, feeds_max: usize, shutdown: watch::Receiver<bool>) -> Self {
        let files_max = files_max();
        let capacity = Capacity::new(&serving.limits, feeds_max, files_max);
        let streams = Streams::new(capacity.streams);
        let pool = Pool::new(capacity, streams.clone());
        Self {
            refusals: JoinSet::new(),
            connections: JoinSet::new(),
            context: Arc::new(ConnectionContext { serving, streams, shutdown }),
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

/// The task of one connection: the TLS handshake, if any, and then its requests.
async fn serve_connection<I>(io: I, peer: SocketAddr, context: Arc<ConnectionContext>, activity: Arc<Activity>)
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let Some(config) = &context.serving.tls else {
        return serve_http(io, peer, &context, activity).await;
    };

    let handshake = TlsAcceptor::from(Arc::clone(config)).accept(io);
    match timeout(context.serving.limits.handshake_timeout, handshake).await {
        Ok(Ok(stream)) => {
            activity.on_handshake();
            Box::pin(serve_http(stream, peer, &context, activity)).await;
        }
        Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
        Err(_) => tracing::debug!("TLS handshake timed out"),
    }
}

/// Serves requests until the connection closes or upgrades.
async fn serve_http<I>(io: I, peer: SocketAddr, context: &Arc<ConnectionContext>, activity: Arc<Activity>)
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let serving = &context.serving;
    let mut shutdown = context.shutdown.clone();
    let io = TokioIo::new(Watched::new(io, Arc::clone(&activity)));
    let mut connection = http1::Builder::new()
        .header_read_timeout(None)
        .max_buf_size(HEAD_BYTES_MAX)
        // Clients such as `nc -N` half-close before reading the response.
        .half_close(true)
        .serve_connection(io, service(Arc::clone(context), peer, Arc::clone(&activity)));

    let tick = (serving.limits.header_timeout / 10).clamp(Duration::from_millis(10), Duration::from_secs(1));
    let mut ticks = interval(tick);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let repoll = Repoll::new();
    let mut stopping = false;
    let ended = loop {
        tokio::select! {
            biased;
            ended = repoll.run(&mut connection) => break ended,
            () = stopped(&mut shutdown), if !stopping => {
                stopping = true;
                Pin::new(&mut connection).graceful_shutdown();
            }
            _ = ticks.tick() => match activity.overdue(&serving.limits) {
                None => {}
                Some(Overdue::Head) => {
                    let io = connection.into_parts().io.into_inner();
                    return refuse(io, api::head_timeout(serving.limits.header_timeout)).await;
                }
                Some(Overdue::Silent) => return,
            },
        }
    };

    if let Err(error) = &ended {
        tracing::debug!(%error, "connection closed early");
    } else if activity.has_switched() {
        // The socket now carries a WebSocket: that of a leaf, of a handler, or else of a peer.
        let parts = connection.into_parts();
        let stream = parts.io.into_inner().into_inner();
        if let Some(leaf) = activity.leaf.get() {
            return leaf.complete(Box::new(stream), &parts.read_buf).await;
        }
        if let Some(takeover) = activity.takeover.get() {
            return takeover.run(Box::new(stream), parts.read_buf).await;
        }
        return hand_over(stream, parts.read_buf, peer, serving).await;
    }

    // Closing while the client still sends would lose the response, also the one that hyper gives to an invalid head.
    let may_still_send = activity.unread.is_abandoned() || ended.is_err_and(|error| error.is_parse());
    if may_still_send {
        tokio::select! {
            biased;
            () = stopped(&mut shutdown) => {}
            () = unread::linger(connection.into_parts().io.into_inner().into_inner()) => {}
        }
    }
}

/// Passes the requests of one connection to the router, and reports their progress to `activity`.
fn service(
    context: Arc<ConnectionContext>,
    peer: SocketAddr,
    activity: Arc<Activity>,
) -> impl Service<hyper::Request<Incoming>, Response = hyper::Response<ResponseBody>, Error = Infallible, Future: Send>
{
    let router = TowerToHyperService::new(context.serving.router.clone());
    service_fn(move |request: hyper::Request<Incoming>| {
        let is_open = activity.on_request();
        // An application may never answer a long poll, and each one holds a stream into its space.
        activity.set_needs_client(api::web_ports::address_of(request.headers()).is_some());
        let mut request = request.map(|body| Body::new(RequestBody::new(body, Arc::clone(&activity))));
        let awaits_continue = request.headers().contains_key(header::EXPECT);
        request.extensions_mut().insert(api::Peer(peer));

        let router = router.clone();
        let context = Arc::clone(&context);
        let activity = Arc::clone(&activity);
        async move {
            if !is_open {
                // The connection was evicted and this task is being aborted.
                return std::future::pending().await;
            }

            let mut response = router.call(request).await?;
            let is_reusable = activity.unread.drain_short_body(awaits_continue).await;
            if response.extensions().get::<Switched>().is_some() {
                activity.on_switch();
            } else if !is_reusable {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            note_upgrade_target(&response, &activity);
            Ok(watch_response(response, activity, &context.streams, peer))
        }
    })
}

/// Remembers what takes over the socket after an upgrade, if the response names it.
fn note_upgrade_target(response: &Response, activity: &Activity) {
    if let Some(leaf) = response.extensions().get::<LeafUpgrade>() {
        activity.leaf.get_or_init(|| leaf.clone());
    }
    if let Some(takeover) = response.extensions().get::<Takeover>() {
        activity.takeover.get_or_init(|| takeover.clone());
    }
}

/// Wraps the body so that it reports to `activity`. An event stream beyond the limits is replaced by an error.
fn watch_response(
    response: Response,
    activity: Arc<Activity>,
    streams: &Streams,
    peer: SocketAddr,
) -> Response<ResponseBody> {
    if !is_event_stream(response.headers()) {
        return response.map(|body| ResponseBody::new(body, activity));
    }

    match streams.enter(peer.ip(), response.extensions().get()) {
        Ok(permit) => response.map(|body| ResponseBody::stream(body, activity, permit)),
        Err(error) => {
            // A script of another origin may read the error only with the CORS headers.
            let cors = response.headers().iter().filter(|(name, _)| name.as_str().starts_with("access-control-"));
            let mut refusal = error.into_response();
            refusal.headers_mut().extend(cors.map(|(name, value)| (name.clone(), value.clone())));
            refusal.map(|body| ResponseBody::new(body, activity))
        }
    }
}

/// Passes a peer's WebSocket to the node. `early` holds the bytes that were read past the request.
async fn hand_over<I>(stream: I, early: Bytes, peer: SocketAddr, serving: &Serving)
where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let Some(arrivals) = &serving.arrivals else { return };
    let Ok(room) = arrivals.try_reserve() else {
        tracing::debug!(%peer, "WebSocket closed: accept queue is full");
        return;
    };
    room.send(Arrival::over(stream, early, peer).await);
}

/// Sends a serialized error response, and closes the connection.
async fn refuse<I: AsyncRead + AsyncWrite + Unpin>(mut io: I, response: Vec<u8>) {
    let send = async {
        io.write_all(&response).await?;
        io.shutdown().await?;
        tokio::io::copy(&mut (&mut io).take(REFUSAL_BYTES_MAX), &mut tokio::io::sink()).await
    };
    if let Ok(Err(error)) = timeout(REFUSAL_TIMEOUT, send).await {
        tracing::trace!(%error, "client disconnected before reading the error");
    }
}
