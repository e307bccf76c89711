//! Takes one request through the servers, by the laws in the crate's documentation.
//!
//! | What happened at a server | A read | A write |
//! |---|---|---|
//! | no connection, or the request was not sent | next server | next server |
//! | 421, or the server is behind or has too many waiters | next server | next server |
//! | no response, half a response, or 5xx | next server | outcome unknown |
//! | 507 | next server | the error |
//! | any other error | the error | the error |

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, mem};

use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Response, StatusCode};
use knot_api::error::{AuthFailure, CausalRefusal};

use crate::causal::{self, Dependency, Holder, Ledger};
use crate::client::Transport;
use crate::connection::{NoResponse, StreamedBody};
use crate::error::{Error, ErrorKind, ErrorResponse};
use crate::request::ApiRequest;
use crate::routing;
use crate::url::ServerUrl;

/// An overloaded server answers `/readyz` after 2 s.
const READY_TIMEOUT: Duration = Duration::from_secs(3);
/// How often one call starts over because a new run has answered. Only a large load balancer shows more.
const ROUNDS_MAX: usize = 8;
/// Refused edits whose token covers the state that caused the refusal.
const REFUSED_BY_STATE: [StatusCode; 4] =
    [StatusCode::NOT_FOUND, StatusCode::CONFLICT, StatusCode::GONE, StatusCode::PRECONDITION_FAILED];

/// The client has passed over a server.
#[derive(Debug)]
#[non_exhaustive]
pub struct Failover {
    /// The server that failed.
    pub from: ServerUrl,
    /// How it failed.
    pub error: Error,
    /// The server that gets the request now. `None` if only the check for readiness failed.
    pub to: Option<ServerUrl>,
}

pub(crate) type Observer = Box<dyn Fn(Failover) + Send + Sync>;

/// Which server gets the next request. It is only a preference, so races between calls do no harm.
pub(crate) struct Choice {
    allowed: Range<usize>,
    current: AtomicUsize,
    /// The last server that has served a call. Tokens and new sessions are not valid on every server.
    proven: AtomicUsize,
    /// The next call first looks for a ready server.
    is_in_doubt: AtomicBool,
}

impl Choice {
    pub(crate) fn among(allowed: Range<usize>) -> Self {
        Self { current: allowed.start.into(), proven: allowed.start.into(), is_in_doubt: true.into(), allowed }
    }

    pub(crate) fn fork(&self) -> Self {
        let is_in_doubt = self.is_in_doubt.load(Ordering::Relaxed).into();
        Self { allowed: self.allowed(), current: self.current().into(), proven: self.proven().into(), is_in_doubt }
    }

    pub(crate) fn allowed(&self) -> Range<usize> {
        self.allowed.clone()
    }

    pub(crate) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    fn settle(&self, server: usize) {
        self.current.store(server, Ordering::Relaxed);
        self.is_in_doubt.store(false, Ordering::Relaxed);
    }

    fn proven(&self) -> usize {
        self.proven.load(Ordering::Relaxed)
    }

    /// Stays with a server that has answered a call, unless an earlier server knew the credentials and this one does not.
    pub(crate) fn on_answer(&self, server: usize, is_authenticated: bool) {
        if is_authenticated {
            self.proven.store(server, Ordering::Relaxed);
        }
        self.settle(self.proven());
        if self.proven() != server {
            self.doubt();
        }
    }

    /// The next call begins its search for a ready server behind the current one.
    pub(crate) fn pass_over(&self) {
        self.current.store(self.after(self.current()), Ordering::Relaxed);
        self.doubt();
    }

    fn after(&self, server: usize) -> usize {
        self.starting_at(server).nth(1).unwrap_or(server)
    }

    fn doubt(&self) {
        self.is_in_doubt.store(true, Ordering::Relaxed);
    }

    /// Every allowed server once, beginning with `first`.
    pub(crate) fn starting_at(&self, first: usize) -> impl Iterator<Item = usize> + use<> {
        (first..self.allowed.end).chain(self.allowed.start..first)
    }
}

/// Doubts the server if a call is cancelled. A caller whose own deadline is shorter than the response timeout would
/// otherwise never leave a server that hangs or is behind.
struct DoubtOnDrop<'a> {
    choice: &'a Choice,
    /// Where the next call begins its search.
    next: usize,
}

impl Drop for DoubtOnDrop<'_> {
    fn drop(&mut self) {
        self.choice.current.store(self.next, Ordering::Relaxed);
        self.choice.doubt();
    }
}

/// A failure at one server.
enum Setback {
    /// The request had no effect, and another server may serve it.
    Repeatable(Error),
    /// Any server would answer the same.
    Final(Error),
    /// The server may have applied the request.
    Uncertain(Error),
}

impl Setback {
    fn into_error(self) -> Error {
        let (Self::Repeatable(error) | Self::Final(error) | Self::Uncertain(error)) = self;
        error
    }

    fn of_response(response: ErrorResponse, is_read: bool) -> Self {
        let (causal, status) = (response.causal(), response.status);
        let is_joining = response.body.as_ref().is_some_and(|body| body.auth == Some(AuthFailure::Joining));
        let error = Error::Refused(Box::new(response));
        match (causal, status) {
            (Some(CausalRefusal::Invalid), _) => Self::Final(error),
            (Some(_), _) | (None, StatusCode::MISDIRECTED_REQUEST) => Self::Repeatable(error),
            (None, _) if is_joining => Self::Repeatable(error),
            (None, StatusCode::INSUFFICIENT_STORAGE) if !is_read => Self::Final(error),
            (None, _) if status.is_server_error() => Self::Uncertain(error),
            (None, _) => Self::Final(error),
        }
    }
}

/// One request of one client.
pub(crate) struct Call<'a> {
    pub(crate) transport: &'a Transport,
    pub(crate) credentials: &'a [Option<HeaderValue>],
    pub(crate) choice: &'a Choice,
    pub(crate) ledger: &'a Mutex<Ledger>,
    pub(crate) request: &'a ApiRequest,
}

impl Call<'_> {
    /// `finish` takes a successful response. If it fails, the response counts as lost.
    pub(crate) async fn run<T, F>(self, finish: impl Fn(Response<StreamedBody>) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut servers = self.choice.starting_at(self.first_server().await).peekable();
        // A server that is behind is a better explanation than a later one that is down.
        let mut behind = None;
        loop {
            let server = servers.next().expect("the loop returns at the last server");
            let cancelled = DoubtOnDrop { choice: self.choice, next: self.choice.after(server) };
            let outcome = match self.attempt(server).await {
                Ok(response) => finish(response).await.map_err(Setback::Uncertain),
                Err(setback) => Err(setback),
            };
            mem::forget(cancelled);
            let error = match outcome {
                Ok(value) => {
                    self.choice.on_answer(server, true);
                    return Ok(value);
                }
                Err(Setback::Final(error)) => {
                    let status = error.response().map(|response| response.status);
                    self.choice.on_answer(server, status != Some(StatusCode::UNAUTHORIZED));
                    return Err(error);
                }
                Err(Setback::Uncertain(error)) if !self.request.is_read() => {
                    self.choice.doubt();
                    return Err(Error::OutcomeUnknown(Box::new(error)));
                }
                Err(Setback::Repeatable(error) | Setback::Uncertain(error)) => error,
            };
            if error.kind() == ErrorKind::Behind {
                behind = error.response().map(|response| (server, Box::new(response.clone())));
            }
            if let Some(next) = servers.peek() {
                self.report(server, error, Some(*next));
            } else if let Some((server, response)) = behind {
                self.choice.settle(server);
                return Err(Error::Refused(response));
            } else {
                self.choice.doubt();
                return Err(error);
            }
        }
    }

    /// Keeps writes away from servers that hang or drain. If none is ready, a draining one may still answer.
    async fn first_server(&self) -> usize {
        let current = self.choice.current();
        if self.choice.allowed.len() == 1 || !self.choice.is_in_doubt.load(Ordering::Relaxed) {
            return current;
        }
        let limit = READY_TIMEOUT.min(self.transport.settings.response_timeout);
        for server in self.choice.starting_at(current) {
            let cancelled = DoubtOnDrop { choice: self.choice, next: self.choice.after(server) };
            let outcome = self.probe(server, "/readyz", &Dependency::NONE, limit).await;
            mem::forget(cancelled);
            match outcome {
                Ok(()) => {
                    self.choice.settle(server);
                    return server;
                }
                Err(setback) => self.report(server, setback.into_error(), None),
            }
        }
        current
    }

    async fn attempt(&self, server: usize) -> Result<Response<StreamedBody>, Setback> {
        let (request, limit) = (self.request, self.transport.settings.response_timeout);
        let dependency = self.ledger().dependency(request.resource());
        let mut rounds = 0;
        let (holder, mut response) = loop {
            let holder = self.ledger().holder(server);
            // Each round confirms at least one more of the remembered writes.
            while let Some(check) = self.next_check(holder, &dependency) {
                self.probe(server, "/api/ping", &check, limit).await?;
                self.ledger().confirm(holder, &check);
            }
            rounds += 1;
            let has_restarted = || rounds < ROUNDS_MAX && self.ledger().holder(server) != holder;
            if has_restarted() {
                continue;
            }
            let response =
                self.exchange(server, request, &dependency, limit.saturating_add(request.extra_wait)).await?;
            // A run that has confirmed nothing may have answered from an earlier state.
            if !request.is_read() || !has_restarted() {
                break (holder, response);
            }
        };
        let status = response.status();
        if status.is_success() {
            self.ledger().confirm(holder, &dependency);
        }
        if let Some(token) = response.headers_mut().get_mut(causal::HEADER) {
            token.set_sensitive(true);
            if status.is_success() || REFUSED_BY_STATE.contains(&status) {
                self.ledger().record(holder, request.resource(), &dependency, token.to_str().unwrap_or_default());
            }
        }
        self.ensure_success(response, request.is_read()).await
    }

    /// A read that precedes the request, so its failure leaves the request unsent.
    async fn probe(&self, server: usize, path: &str, dependency: &Dependency, limit: Duration) -> Result<(), Setback> {
        let answered = async {
            let response = self.exchange(server, &ApiRequest::get(path), dependency, limit).await?;
            let response = self.ensure_success(response, true).await?;
            response.into_body().read(limit).await.map(drop).map_err(Setback::Repeatable)
        };
        match Box::pin(answered).await {
            Err(Setback::Uncertain(error)) => Err(Setback::Repeatable(error)),
            other => other,
        }
    }

    /// Notes which run of the server has answered.
    async fn exchange(
        &self,
        server: usize,
        request: &ApiRequest,
        dependency: &Dependency,
        limit: Duration,
    ) -> Result<Response<StreamedBody>, Setback> {
        let response = self.send(server, request, dependency, limit).await?;
        if let Some(run) = response.headers().get(causal::RUN_HEADER) {
            self.ledger().note_run(server, run);
        }
        Ok(response)
    }

    /// If an idle connection turns out to be closed, repeats the request once on a new one, where that is safe.
    async fn send(
        &self,
        server: usize,
        request: &ApiRequest,
        dependency: &Dependency,
        limit: Duration,
    ) -> Result<Response<StreamedBody>, Setback> {
        let ((url, pool), settings) = (&self.transport.servers[server], &self.transport.settings);
        let mut http = request.to_http(url).map_err(Setback::Final)?;
        http.headers_mut().extend(self.credentials[server].clone().map(|value| (AUTHORIZATION, value)));
        http.headers_mut().extend(dependency.header().map(|value| (causal::HEADER, value)));
        let setback = |NoResponse { error, may_have_arrived }| {
            if may_have_arrived { Setback::Uncertain(error) } else { Setback::Repeatable(error) }
        };
        if let Some(idle) = pool.take().await {
            match idle.exchange(http.clone(), limit).await {
                Err(lost) if !lost.may_have_arrived || (request.is_read() && !is_timeout(&lost.error)) => {}
                outcome => return outcome.map_err(setback),
            }
        }
        let connected = Box::pin(routing::connect(&*settings.routing, url, settings.connect_timeout)).await;
        let connection = connected.map_err(Setback::Repeatable)?;
        let connection = if settings.reuses_connections { connection.returning_to(pool) } else { connection };
        connection.exchange(http, limit).await.map_err(setback)
    }

    async fn ensure_success(
        &self,
        response: Response<StreamedBody>,
        is_read: bool,
    ) -> Result<Response<StreamedBody>, Setback> {
        let status = response.status();
        if status.is_success() || (status == StatusCode::SWITCHING_PROTOCOLS && self.request.is_upgrade()) {
            return Ok(response);
        }
        let url = response.body().url().clone();
        let body = response.into_body().read(self.transport.settings.response_timeout).await.unwrap_or_default();
        Err(Setback::of_response(ErrorResponse { url, status, body: serde_json::from_slice(&body).ok() }, is_read))
    }

    fn report(&self, from: usize, error: Error, to: Option<usize>) {
        let url = |server: usize| self.transport.servers[server].0.clone();
        if let Some(observer) = &self.transport.settings.observer {
            observer(Failover { from: url(from), error, to: to.map(url) });
        }
    }

    /// Releases the lock before the caller awaits.
    fn next_check(&self, holder: Holder, request: &Dependency) -> Option<Dependency> {
        self.ledger().next_check(holder, request)
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_timeout(error: &Error) -> bool {
    matches!(error, Error::Unreachable { source, .. } if source.kind() == io::ErrorKind::TimedOut)
}
