//! Passes requests to the application that listens on a web port of a space.
//!
//! A *visit* is one credential at one port, and a *pool* holds its connections. Each runs over a *pipe*, a byte stream
//! into the space. A request waits for a *turn* in its pool, and takes an idle connection or opens one. After the
//! response, the connection is idle until the next request takes it or it times out.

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
use knot_domain::accounts::Caller;
use knot_node::websocket::Switched;
use tokio::io::{AsyncWriteExt, copy, split};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout};

use super::{Credential, Refused, Visit, headers, pipe};
use crate::api::state::Shared;
use crate::serve::Takeover;

/// How many requests of one pool run at once. Through HTTP/2, a page asks for hundreds of files together. They take
/// turns, so that they stay within the user's limit on streams.
const TURNS_MAX: usize = 24;
/// A request that has waited this long goes ahead, because those before it may be long polls.
const TURN_WAIT: Duration = Duration::from_secs(10);
const IDLE_CONNECTIONS_MAX: usize = 8;
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The application may be closing a connection that has been idle for longer. Only a request that can be repeated takes
/// it.
const FRESH_FOR: Duration = Duration::from_secs(1);
/// The time until the head of the response must arrive. It includes the upload of the request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);

/// The pools of this server. A pool lasts as long as it has a request or an idle connection.
#[derive(Default)]
pub(in crate::api) struct Proxy(Mutex<BTreeMap<Visit, Weak<Pool>>>);

struct Pool {
    turns: Arc<Semaphore>,
    /// The connections that can take another request, the newest last.
    idle: Mutex<Vec<IdleConnection>>,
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

        let (pool, is_new) = self.pool(visit);
        // The use of a token is audited once for each pool, instead of for each request.
        if is_new
            && matches!(visit.credential, Credential::Bearer(_))
            && let Some(caller) = &caller
        {
            api.spaces.web_ports().audit(caller, &visit.address).await?;
        }
        let turn = timeout(TURN_WAIT, pool.turns.clone().acquire_owned()).await.ok().and_then(Result::ok);

        head.uri = head.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        head.version = Version::HTTP_11;
        let may_switch = headers::is_websocket(&head.headers);
        let Ok(sent) = timeout(RESPONSE_TIMEOUT, pool.send(api, visit, caller, head, body)).await else {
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
                tokio::spawn(pool.keep(sender, turn));
                response.map(Body::new)
            }
        };
        *response.version_mut() = Version::HTTP_11;
        Ok(response)
    }

    /// Finds or creates the pool of a visit, and returns whether it is new.
    fn pool(&self, visit: &Visit) -> (Arc<Pool>, bool) {
        let mut pools = locked(&self.0);
        if let Some(pool) = pools.get(visit).and_then(Weak::upgrade) {
            return (pool, false);
        }

        pools.retain(|_, pool| pool.strong_count() > 0);
        let pool = Arc::new(Pool { turns: Arc::new(Semaphore::new(TURNS_MAX)), idle: Mutex::default() });
        pools.insert(visit.clone(), Arc::downgrade(&pool));
        (pool, true)
    }
}

impl Pool {
    /// Sends a request on an idle connection, or else on a new one. Returns the response and its connection.
    async fn send(
        &self,
        api: &Shared,
        visit: &Visit,
        caller: Option<Caller>,
        head: Parts,
        body: Body,
    ) -> Result<(hyper::Response<Incoming>, SendRequest<Body>), Refused> {
        let may_repeat = head.method.is_safe() && body.is_end_stream();
        let idle_max = if may_repeat { IDLE_TIMEOUT } else { FRESH_FOR };
        let mut request = Request::from_parts(head.clone(), body);
        if let Some(mut sender) = self.take_idle(idle_max) {
            request = match sender.try_send_request(request).await {
                Ok(response) => return Ok((response, sender)),
                Err(_) if may_repeat => Request::from_parts(head, Body::empty()),
                // hyper returns the request only if it has sent none of it.
                Err(mut error) => error.take_message().ok_or_else(|| bad_gateway(error.error()))?,
            };
        }

        let stream = Box::pin(pipe::open(api, visit, caller)).await?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| bad_gateway(&error))?;
        // This task ends with the pipe.
        tokio::spawn(connection.with_upgrades());
        let response = sender.send_request(request).await.map_err(|error| bad_gateway(&error))?;
        Ok((response, sender))
    }

    /// Takes the newest open connection, if it has been idle for less than `age_max`.
    fn take_idle(&self, age_max: Duration) -> Option<SendRequest<Body>> {
        let mut idle = locked(&self.idle);
        idle.retain(|connection| connection.sender.is_ready());
        idle.pop_if(|connection| connection.since.elapsed() < age_max).map(|connection| connection.sender)
    }

    /// Keeps the connection for the next request, once its response is complete.
    async fn keep(self: Arc<Self>, mut sender: SendRequest<Body>, turn: Option<OwnedSemaphorePermit>) {
        // The connection is ready once the response has ended. A long response gives up its turn, and is not pooled.
        if !matches!(timeout(TURN_WAIT, sender.ready()).await, Ok(Ok(()))) {
            return;
        }

        let (cancel_timeout, taken) = oneshot::channel();
        {
            let mut idle = locked(&self.idle);
            if idle.len() == IDLE_CONNECTIONS_MAX {
                idle.remove(0);
            }
            idle.push(IdleConnection { sender, since: Instant::now(), _cancel_timeout: cancel_timeout });
        }
        drop(turn);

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
