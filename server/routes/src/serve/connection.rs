//! Serves one connection: TLS, HTTP/1.1 through hyper, and the upgrade to a WebSocket.
//!
//! The socket and the bodies report their progress to the connection's [`Activity`]. One coarse ticker checks that
//! against the timeouts, so requests need no timers. The accept loop may *evict* a waiting connection for a new one.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use knot_node::websocket::{Arrival, LeafUpgrade, Switched};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_rustls::TlsAcceptor;

use super::activity::{Activity, Overdue, Watched};
use super::exchange::{RequestBody, ResponseBody};
use super::repoll::Repoll;
use super::streams::{Streams, is_event_stream};
use super::{ClientConnection, ConnectionContext, HEAD_BYTES_MAX, LOG_TARGET, Serving, Takeover, unread};
use crate::api;
use crate::api::feeds::FeedCount;
use crate::api::state::stopped;

const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Bytes drained from a refused client. Closing with unread data would reset the connection and lose the response.
const REFUSAL_BYTES_MAX: u64 = 64 << 10;

/// The task of one connection: the TLS handshake, if any, and then its requests.
pub(super) async fn serve_connection<I>(
    io: I,
    peer: SocketAddr,
    context: Arc<ConnectionContext>,
    activity: Arc<Activity>,
) where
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
        Ok(Err(error)) => tracing::debug!(target: LOG_TARGET, %error, "TLS handshake failed"),
        Err(_) => tracing::debug!(target: LOG_TARGET, "TLS handshake timed out"),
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
                std::pin::Pin::new(&mut connection).graceful_shutdown();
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
        tracing::debug!(target: LOG_TARGET, %error, "connection closed early");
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
        // A request to a web port holds a stream into its space, and the application there may never answer. So such a
        // request must end when its client has gone.
        activity.set_needs_client(api::web_ports::address_of(request.headers()).is_some());
        let mut request = request.map(|body| Body::new(RequestBody::new(body, Arc::clone(&activity))));
        let awaits_continue = request.headers().contains_key(header::EXPECT);
        request.extensions_mut().insert(api::Peer(peer));
        let clients = context.port_clients.clone();
        request.extensions_mut().insert(ClientConnection {
            clients,
            activity: Arc::downgrade(&activity),
            from: peer.ip(),
        });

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
    // The event stream of an application counts against its space, and not against knot's feeds.
    if !is_event_stream(response.headers()) || activity.leads_to_port() {
        return response.map(|body| ResponseBody::new(body, activity));
    }

    let feeds = response.extensions().get().map_or(1, |FeedCount(count)| *count);
    match streams.enter(peer.ip(), response.extensions().get(), feeds) {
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
        tracing::debug!(target: LOG_TARGET, %peer, "WebSocket closed: accept queue is full");
        return;
    };
    room.send(Arrival::over(stream, early, peer).await);
}

/// Sends a serialized error response, and closes the connection.
pub(super) async fn refuse<I: AsyncRead + AsyncWrite + Unpin>(mut io: I, response: Vec<u8>) {
    let send = async {
        io.write_all(&response).await?;
        io.shutdown().await?;
        tokio::io::copy(&mut (&mut io).take(REFUSAL_BYTES_MAX), &mut tokio::io::sink()).await
    };
    if let Ok(Err(error)) = timeout(REFUSAL_TIMEOUT, send).await {
        tracing::trace!(target: LOG_TARGET, %error, "client disconnected before reading the error");
    }
}
