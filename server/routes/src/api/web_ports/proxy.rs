//! Passes requests to the application that listens on a web port of a space.
//!
//! A *visit* is one credential at one port, and a *pool* holds its idle connections. Each runs over a *pipe*, a byte
//! stream into the space. A request takes an idle connection of its pool, or opens one.
//!
//! If a limit refuses the new connection, the request closes an idle one of another pool and retries. It retries for
//! longer than a connection can stay idle, so the idle connections of other servers cannot cause a refusal either.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri, Version};
use axum::response::Response;
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use knot_api::inside::Open;
use knot_domain::accounts::Caller;
use knot_domain::spaces::inside::names_space_limit;
use knot_netcheck::Pipe;
use knot_node::websocket::Switched;
use tokio::io::{AsyncWriteExt, copy, split};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::{Credential, Refused, Visit, headers, pipe};
use crate::api::state::Shared;
use crate::serve::{ClientConnection, Takeover};

/// The idle connections of one pool.
const IDLE_CONNECTIONS_MAX: usize = 8;
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a pool outlasts its last response. The use of a token is audited once for each pool.
const POOL_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request retries at a limit on connections. It must exceed [`IDLE_TIMEOUT`] by the time to close one.
const ROOM_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(250);
/// The application may be closing a connection that has been idle for longer. Only a request that can be repeated takes
/// it.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// The time until the head of the response must arrive. It includes the upload of the request.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);
/// hyper's default of 100 is too few for an application that sends a `Link` for each of its files.
const RESPONSE_HEADERS_MAX: usize = 500;

/// The pools of this server.
#[derive(Default)]
pub(in crate::api) struct Proxy {
    pools: Mutex<BTreeMap<Visit, Weak<Pool>>>,
    /// When a request has last waited for room in vain, by space id. Such a space is full of long-lived connections, so
    /// its next requests do not wait.
    full_spaces: Mutex<BTreeMap<String, Instant>>,
}

#[derive(Default)]
struct Pool {
    /// The connections that can take another request, the newest last.
    idle: Mutex<Vec<IdleConnection>>,
    /// The task that keeps the pool for [`POOL_TIMEOUT`] ends when this is replaced.
    keeper: Mutex<Option<oneshot::Sender<()>>>,
}

/// A connection to the application.
struct Connection {
    sender: SendRequest<Body>,
    /// It has been idle, so the application may have closed it.
    is_reused: bool,
}

/// Finds connections for one request.
struct Connector<'a> {
    proxy: &'a Proxy,
    pool: &'a Pool,
    api: &'a Shared,
    visit: &'a Visit,
    caller: Option<Caller>,
}

struct IdleConnection {
    sender: SendRequest<Body>,
    since: Instant,
    /// Dropping it ends the task that would close the connection.
    _cancel_timeout: oneshot::Sender<()>,
}

impl Proxy {
    /// Sends a request that has been authorized to the application, and returns its response.
    pub(super) async fn forward(
        &self,
        api: &Shared,
        visit: &Visit,
        caller: Option<Caller>,
        request: Request,
    ) -> Result<Response, Refused> {
        let (mut head, body) = request.into_parts();
        if head.method == Method::CONNECT {
            return Err(Refused(StatusCode::METHOD_NOT_ALLOWED, "a web port is no proxy".to_owned()));
        }

        if let Some(client) = head.extensions.get::<ClientConnection>() {
            let open = Open::Web { port: visit.address.port };
            let charged = client.charge_to_space(&visit.address.space_id, &open);
            charged.map_err(|error| pipe::refused(error.reason(), error.to_string()))?;
        }

        let (pool, is_new) = self.pool(visit);
        // The use of a token is audited once for each pool, instead of for each request.
        if is_new
            && matches!(visit.credential, Credential::Bearer(_))
            && let Some(caller) = &caller
        {
            api.spaces.web_ports().audit(caller, &visit.address).await?;
        }

        head.uri = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        head.version = Version::HTTP_11;
        let may_switch = headers::is_websocket(&head.headers);
        let connector = Connector { proxy: self, pool: &pool, api, visit, caller };
        let Ok(sent) = timeout(RESPONSE_TIMEOUT, connector.send(head, body)).await else {
            let why = "the application did not respond in ten minutes";
            return Err(Refused(StatusCode::GATEWAY_TIMEOUT, why.to_owned()));
        };
        let (response, sender) = sent?;

        let mut response = match response.status() {
            StatusCode::SWITCHING_PROTOCOLS if may_switch => upgrade(response).await?,
            StatusCode::SWITCHING_PROTOCOLS => {
                return Err(Refused(
                    StatusCode::BAD_GATEWAY,
                    "the application has switched to another protocol".to_owned(),
                ));
            }
            _ => {
                tokio::spawn(pool.keep(sender));
                response.map(Body::new)
            }
        };
        *response.version_mut() = Version::HTTP_11;
        Ok(response)
    }

    /// Finds or creates the pool of a visit, and returns whether it is new.
    fn pool(&self, visit: &Visit) -> (Arc<Pool>, bool) {
        let mut pools = locked(&self.pools);
        if let Some(pool) = pools.get(visit).and_then(Weak::upgrade) {
            return (pool, false);
        }

        pools.retain(|_, pool| pool.strong_count() > 0);
        let pool = Arc::new(Pool::default());
        pools.insert(visit.clone(), Arc::downgrade(&pool));
        (pool, true)
    }

    /// Closes the oldest idle connection of the space. If it has none and `of_any_space` is set, closes that of another.
    /// Returns whether it has closed one.
    fn close_idle(&self, space_id: &str, of_any_space: bool) -> bool {
        let pools = locked(&self.pools);
        let eligible = pools.iter().filter(|(visit, _)| of_any_space || visit.address.space_id == space_id);
        let candidates = eligible.filter_map(|(visit, pool)| {
            let pool = pool.upgrade()?;
            let since = locked(&pool.idle).first()?.since;
            let is_of_other_space = visit.address.space_id != space_id;
            Some(((is_of_other_space, since), pool))
        });
        let Some((_, pool)) = candidates.min_by_key(|(rank, _)| *rank) else { return false };

        let mut idle = locked(&pool.idle);
        if !idle.is_empty() {
            idle.remove(0);
        }
        true
    }

    fn is_full(&self, space_id: &str) -> bool {
        locked(&self.full_spaces).get(space_id).is_some_and(|since| since.elapsed() < ROOM_TIMEOUT)
    }

    fn on_full(&self, space_id: &str) {
        let mut full_spaces = locked(&self.full_spaces);
        full_spaces.retain(|_, since| since.elapsed() < ROOM_TIMEOUT);
        full_spaces.insert(space_id.to_owned(), Instant::now());
    }

    fn on_room(&self, space_id: &str) {
        locked(&self.full_spaces).remove(space_id);
    }
}

impl Connector<'_> {
    /// Sends a request on an idle connection, or else on a new one. Returns the response and its connection.
    async fn send(&self, head: Parts, body: Body) -> Result<(hyper::Response<Incoming>, SendRequest<Body>), Refused> {
        let may_repeat = head.method.is_safe() && body.is_end_stream();
        let idle_max = if may_repeat { IDLE_TIMEOUT } else { FRESH_FOR };
        let mut request = Request::from_parts(head.clone(), body);

        let Connection { mut sender, is_reused } = self.connect(idle_max).await?;
        if is_reused {
            request = match sender.try_send_request(request).await {
                Ok(response) => return Ok((response, sender)),
                Err(_) if may_repeat => Request::from_parts(head, Body::empty()),
                // hyper returns the request only if it has sent none of it.
                Err(mut error) => error.take_message().ok_or_else(|| bad_gateway(error.error()))?,
            };
            sender = self.connect(Duration::ZERO).await?.sender;
        }

        let response = sender.send_request(request).await.map_err(|error| bad_gateway(&error))?;
        Ok((response, sender))
    }

    /// Takes a connection that has been idle for less than `idle_max`, or opens one.
    async fn connect(&self, idle_max: Duration) -> Result<Connection, Refused> {
        let space_id = &self.visit.address.space_id;
        let deadline = Instant::now() + ROOM_TIMEOUT;
        let mut may_wait = !self.proxy.is_full(space_id);
        let mut pause = RETRY_PAUSE_MIN;
        loop {
            if let Some(sender) = self.pool.take_idle(idle_max) {
                return Ok(Connection { sender, is_reused: true });
            }
            let refusal = match Box::pin(pipe::open(self.api, self.visit, self.caller.clone())).await {
                Ok(pipe) => {
                    self.proxy.on_room(space_id);
                    return Connection::from_pipe(pipe).await;
                }
                Err(refusal @ Refused(StatusCode::TOO_MANY_REQUESTS, _)) => refusal,
                Err(refusal) => return Err(refusal),
            };

            if Instant::now() >= deadline {
                self.proxy.on_full(space_id);
                return Err(refusal);
            }

            // Other spaces matter to the limits that spaces share. A space at its own limit must not empty their pools.
            let Refused(_, message) = &refusal;
            let is_shared_limit = !names_space_limit(message);
            // A connection takes a moment to close.
            may_wait |= self.proxy.close_idle(space_id, is_shared_limit);
            if !may_wait {
                return Err(refusal);
            }

            sleep(pause).await;
            pause = (pause * 2).min(RETRY_PAUSE_MAX);
        }
    }
}

impl Connection {
    async fn from_pipe(pipe: Box<dyn Pipe>) -> Result<Self, Refused> {
        let handshake = http1::Builder::new().max_headers(RESPONSE_HEADERS_MAX).handshake(TokioIo::new(pipe));
        let (sender, connection) = handshake.await.map_err(|error| bad_gateway(&error))?;
        // This task ends with the pipe.
        tokio::spawn(connection.with_upgrades());
        Ok(Self { sender, is_reused: false })
    }
}

impl Pool {
    /// Takes the newest open connection, if it has been idle for less than `age_max`.
    fn take_idle(&self, age_max: Duration) -> Option<SendRequest<Body>> {
        let mut idle = locked(&self.idle);
        idle.retain(|connection| connection.sender.is_ready());
        idle.pop_if(|connection| connection.since.elapsed() < age_max).map(|connection| connection.sender)
    }

    /// Keeps the connection for the next request, once its response is complete. Also keeps the pool.
    async fn keep(self: Arc<Self>, mut sender: SendRequest<Body>) {
        let is_reusable = sender.ready().await.is_ok();

        let (keeper, replaced) = oneshot::channel();
        *locked(&self.keeper) = Some(keeper);
        let keep_pool = timeout(POOL_TIMEOUT, replaced);

        if is_reusable {
            self.keep_idle(sender).await;
        }
        let _ = keep_pool.await;
    }

    /// Offers a connection until a request takes it, or it times out.
    async fn keep_idle(&self, sender: SendRequest<Body>) {
        let (cancel_timeout, taken) = oneshot::channel();
        {
            let mut idle = locked(&self.idle);
            if idle.len() == IDLE_CONNECTIONS_MAX {
                idle.remove(0);
            }
            idle.push(IdleConnection { sender, since: Instant::now(), _cancel_timeout: cancel_timeout });
        }

        if timeout(IDLE_TIMEOUT, taken).await.is_err() {
            locked(&self.idle).retain(|connection| connection.since.elapsed() < IDLE_TIMEOUT);
        }
    }
}

/// Completes a WebSocket upgrade. The two connections are joined once the client has the response.
async fn upgrade(mut response: hyper::Response<Incoming>) -> Result<Response, Refused> {
    let upgraded = hyper::upgrade::on(&mut response).await.map_err(|error| bad_gateway(&error))?;
    // A takeover is the callback that gets the client's connection, with the bytes already read from it. It is an `Fn`,
    // so it can move the application's connection only out of a mutex.
    let application = Mutex::new(Some(TokioIo::new(upgraded)));

    response.extensions_mut().insert(Switched);
    response.extensions_mut().insert(Takeover::new(move |mut client, read_ahead| {
        let application = locked(&application).take();
        Box::pin(async move {
            if let Some(mut application) = application
                && application.write_all(&read_ahead).await.is_ok()
            {
                let (mut from_application, mut to_application) = split(application);
                let (mut from_client, mut to_client) = split(&mut client);
                tokio::select! {
                    _ = copy(&mut from_application, &mut to_client) => {}
                    _ = copy(&mut from_client, &mut to_application) => {}
                }
            }
        })
    }));
    Ok(response.map(|_| Body::empty()))
}

/// A 502 that names the root cause of `error`.
pub(super) fn bad_gateway(mut error: &dyn std::error::Error) -> Refused {
    while let Some(source) = error.source() {
        error = source;
    }
    Refused(StatusCode::BAD_GATEWAY, format!("no response from the application: {error}"))
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
