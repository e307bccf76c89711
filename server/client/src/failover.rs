//! Takes one request through the servers, by the laws in the crate's documentation.
//!
//! | What happened at a server | A read | A write |
//! |---|---|---|
//! | no connection, or the request was not sent | next server | next server |
//! | 421, or the server is behind or has too many waiters | next server | next server |
//! | no response, half a response, or 5xx | next server | outcome unknown |
//! | 507 | next server | the error |
//! | any other error | the error | the error |
//!
//! A *call* makes at most one *attempt* at each server. A *probe* is a read that precedes the request: it asks whether
//! a server is ready, or whether it holds the client's writes. The *ledger* has the causal tokens of those writes, and
//! knows which of them each server has *confirmed* that it holds.
//!
//! Each response names the server's *run*, an id that changes with each start. A restarted server may have been
//! restored from a backup, so it is a new *incarnation*, which must confirm all writes again.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::header::{AUTHORIZATION, HeaderValue};
use hyper::{Response, StatusCode};
use knot_api::error::{AuthFailure, BaseRefusal, CausalRefusal};

use crate::causal::{self, Dependency, Incarnation, Ledger};
use crate::choice::ServerChoice;
use crate::client::{Endpoint, Transport};
use crate::connection::{NoResponse, StreamedBody};
use crate::error::{Error, ErrorKind, ErrorResponse};
use crate::request::ApiRequest;
use crate::routing;
use crate::url::ServerUrl;

/// An overloaded server answers `/readyz` after 2 s.
const READY_TIMEOUT: Duration = Duration::from_secs(3);
/// How often one call starts over because a new run has answered. Only a large load balancer shows more.
const ROUNDS_MAX: usize = 8;
/// These statuses refuse an edit because of the document's state. Their causal token covers that state, so the client
/// remembers it, and a later read shows the cause on any server.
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

/// A failure at one server.
enum Failure {
    /// The request had no effect, and another server may serve it.
    Repeatable(Error),
    /// Any server would answer the same.
    Final(Error),
    /// The server may have applied the request.
    Uncertain(Error),
}

impl Failure {
    fn into_error(self) -> Error {
        let (Self::Repeatable(error) | Self::Final(error) | Self::Uncertain(error)) = self;
        error
    }

    fn from_response(response: ErrorResponse, request: &ApiRequest) -> Self {
        let causal = response.causal();
        let status = response.status;
        let is_joining = response.body.as_ref().is_some_and(|body| body.auth == Some(AuthFailure::Joining));
        let lacks_base = response.body.as_ref().is_some_and(|body| body.base == Some(BaseRefusal::Behind));
        let error = Error::Refused(Box::new(response));

        match (causal, status) {
            (Some(CausalRefusal::Invalid), _) => Self::Final(error),
            // The server is behind, has too many waiters, or is in another zone.
            (Some(_), _) | (None, StatusCode::MISDIRECTED_REQUEST) => Self::Repeatable(error),
            (None, _) if is_joining || lacks_base => Self::Repeatable(error),
            // Unlike other 5xx statuses, a full disk proves that the write was not applied.
            (None, StatusCode::INSUFFICIENT_STORAGE) if !request.is_read() => Self::Final(error),
            (None, _) if status.is_server_error() => Self::Uncertain(error),
            (None, _) => Self::Final(error),
        }
    }

    fn from_no_response(NoResponse { error, may_have_arrived }: NoResponse) -> Self {
        if may_have_arrived { Self::Uncertain(error) } else { Self::Repeatable(error) }
    }
}

/// One request of one client.
pub(crate) struct Call<'a> {
    pub(crate) transport: &'a Transport,
    pub(crate) credentials: &'a [Option<HeaderValue>],
    pub(crate) choice: &'a ServerChoice,
    pub(crate) ledger: &'a Mutex<Ledger>,
    pub(crate) request: &'a ApiRequest,
}

impl Call<'_> {
    /// Tries the servers in turn until one settles the request.
    ///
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
            let guard = self.choice.pass_over_if_cancelled(server);
            let outcome = match self.attempt(server).await {
                Ok(response) => finish(response).await.map_err(Failure::Uncertain),
                Err(failure) => Err(failure),
            };
            guard.disarm();

            let error = match outcome {
                Ok(value) => {
                    self.choice.on_authenticated(server);
                    return Ok(value);
                }
                Err(Failure::Final(error)) => {
                    if is_unauthorized(&error) {
                        self.choice.prefer_authenticated(server);
                    } else {
                        self.choice.on_authenticated(server);
                    }
                    return Err(error);
                }
                // Another server could apply the write a second time.
                Err(Failure::Uncertain(error)) if !self.request.is_read() => {
                    self.choice.doubt();
                    return Err(Error::OutcomeUnknown(Box::new(error)));
                }
                Err(Failure::Repeatable(error) | Failure::Uncertain(error)) => error,
            };

            if error.kind() == ErrorKind::Behind {
                behind = error.response().map(|response| (server, Box::new(response.clone())));
            }
            if let Some(next) = servers.peek() {
                self.report(server, error, Some(*next));
            } else if let Some((server, response)) = behind {
                self.choice.stay_with(server);
                return Err(Error::Refused(response));
            } else {
                self.choice.doubt();
                return Err(error);
            }
        }
    }

    /// Chooses where the call begins: the current server or, if that is untried or has failed, the first ready one.
    ///
    /// This keeps writes away from servers that hang or drain. If none is ready, a draining one may still answer.
    async fn first_server(&self) -> usize {
        let current = self.choice.current();
        if self.choice.allowed().len() == 1 || !self.choice.is_in_doubt() {
            return current;
        }

        let limit = READY_TIMEOUT.min(self.transport.settings.response_timeout);
        for server in self.choice.starting_at(current) {
            let guard = self.choice.pass_over_if_cancelled(server);
            let outcome = self.probe(server, "/readyz", &Dependency::NONE, limit).await;
            guard.disarm();

            match outcome {
                Ok(()) => {
                    self.choice.stay_with(server);
                    return server;
                }
                Err(failure) => self.report(server, failure.into_error(), None),
            }
        }
        current
    }

    /// Lets `server` confirm the client's writes, and then sends it the request. Starts over if a new run answers.
    async fn attempt(&self, server: usize) -> Result<Response<StreamedBody>, Failure> {
        let request = self.request;
        let limit = self.transport.settings.response_timeout;
        let dependency = self.ledger().dependency(request.resource());

        let mut rounds = 0;
        let response = loop {
            rounds += 1;
            let may_start_over = rounds < ROUNDS_MAX;
            let incarnation = self.ledger().incarnation(server);

            // Each probe confirms at least one more of the remembered writes.
            while let Some(check) = self.next_check(incarnation, &dependency) {
                self.probe(server, "/api/ping", &check, limit).await?;
                self.ledger().confirm(incarnation, &check);
            }
            if may_start_over && self.has_restarted(server, incarnation) {
                continue;
            }

            let mut response =
                self.exchange(server, request, &dependency, limit.saturating_add(request.extra_wait)).await?;
            // A run that has confirmed nothing may have answered from an earlier state. Only a read is safe to repeat.
            if request.is_read() && may_start_over && self.has_restarted(server, incarnation) {
                continue;
            }

            self.update_ledger(incarnation, &dependency, &mut response);
            break response;
        };
        self.ensure_success(response, request).await
    }

    /// Whether a new run has answered for `server` since it was this `incarnation`.
    fn has_restarted(&self, server: usize, incarnation: Incarnation) -> bool {
        self.ledger().incarnation(server) != incarnation
    }

    /// Notes which writes the response confirms, and remembers its causal token.
    fn update_ledger(&self, incarnation: Incarnation, dependency: &Dependency, response: &mut Response<StreamedBody>) {
        let status = response.status();
        if status.is_success() {
            self.ledger().confirm(incarnation, dependency);
        }

        let Some(token) = response.headers_mut().get_mut(causal::HEADER) else {
            return;
        };
        token.set_sensitive(true);
        if status.is_success() || REFUSED_BY_STATE.contains(&status) {
            let token = token.to_str().unwrap_or_default();
            self.ledger().record(incarnation, self.request.resource(), dependency, token);
        }
    }

    /// Reads `path` before the request. A failure leaves the request unsent, so it is never `Uncertain`.
    async fn probe(&self, server: usize, path: &str, dependency: &Dependency, limit: Duration) -> Result<(), Failure> {
        let answered = async {
            let probe = ApiRequest::get(path);
            let response = self.exchange(server, &probe, dependency, limit).await?;
            let response = self.ensure_success(response, &probe).await?;
            response.into_body().read(limit).await.map(drop).map_err(Failure::Repeatable)
        };
        match Box::pin(answered).await {
            Err(Failure::Uncertain(error)) => Err(Failure::Repeatable(error)),
            other => other,
        }
    }

    /// Sends `request`, and notes which run of the server has answered.
    async fn exchange(
        &self,
        server: usize,
        request: &ApiRequest,
        dependency: &Dependency,
        limit: Duration,
    ) -> Result<Response<StreamedBody>, Failure> {
        let response = self.send(server, request, dependency, limit).await?;
        if let Some(run) = response.headers().get(causal::RUN_HEADER) {
            self.ledger().observe_run(server, run);
        }
        Ok(response)
    }

    /// Sends `request` on an idle connection, or else on a new one.
    async fn send(
        &self,
        server: usize,
        request: &ApiRequest,
        dependency: &Dependency,
        limit: Duration,
    ) -> Result<Response<StreamedBody>, Failure> {
        let Endpoint { url, pool } = &self.transport.servers[server];
        let settings = &self.transport.settings;

        let mut http = request.to_http(url).map_err(Failure::Final)?;
        if let Some(credentials) = &self.credentials[server] {
            http.headers_mut().append(AUTHORIZATION, credentials.clone());
        }
        if let Some(tokens) = dependency.header() {
            http.headers_mut().append(causal::HEADER, tokens);
        }

        if let Some(idle) = pool.take().await {
            match idle.exchange(http.clone(), limit).await {
                Err(lost) if may_repeat_on_new_connection(request, &lost) => {}
                outcome => return outcome.map_err(Failure::from_no_response),
            }
        }

        let connected = Box::pin(routing::connect(&*settings.routing, url, settings.connect_timeout)).await;
        let connection = connected.map_err(Failure::Repeatable)?;
        let connection = if settings.reuses_connections { connection.returning_to(pool) } else { connection };
        connection.exchange(http, limit).await.map_err(Failure::from_no_response)
    }

    /// Turns a response with an error status into a failure. `sent` is the call's request or a probe.
    async fn ensure_success(
        &self,
        response: Response<StreamedBody>,
        sent: &ApiRequest,
    ) -> Result<Response<StreamedBody>, Failure> {
        let status = response.status();
        if status.is_success() || (status == StatusCode::SWITCHING_PROTOCOLS && self.request.is_upgrade()) {
            return Ok(response);
        }

        let url = response.body().url().clone();
        let body = response.into_body().read(self.transport.settings.response_timeout).await.unwrap_or_default();
        let refusal = ErrorResponse { url, status, body: serde_json::from_slice(&body).ok() };
        Err(Failure::from_response(refusal, sent))
    }

    /// Tells the application's observer that the client has passed over the server `from`.
    fn report(&self, from: usize, error: Error, to: Option<usize>) {
        let url = |server: usize| self.transport.servers[server].url.clone();
        if let Some(observer) = &self.transport.settings.observer {
            observer(Failover { from: url(from), error, to: to.map(url) });
        }
    }

    /// Calls [`Ledger::next_check`], and releases the lock before the caller awaits.
    fn next_check(&self, incarnation: Incarnation, request: &Dependency) -> Option<Dependency> {
        self.ledger().next_check(incarnation, request)
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether to repeat a request that got no response on an idle connection, which the server may have closed.
fn may_repeat_on_new_connection(request: &ApiRequest, lost: &NoResponse) -> bool {
    if !lost.may_have_arrived {
        return true;
    }

    // A write must not be applied twice. A read that has timed out has used up its time at this server.
    request.is_read() && !is_timeout(&lost.error)
}

fn is_unauthorized(error: &Error) -> bool {
    error.response().is_some_and(|response| response.status == StatusCode::UNAUTHORIZED)
}

fn is_timeout(error: &Error) -> bool {
    matches!(error, Error::Unreachable { source, .. } if source.kind() == io::ErrorKind::TimedOut)
}
