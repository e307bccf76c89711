//! The CLI's client. It adds the local configuration, saved state and the CLI's messages to [`knot_client`].
//!
//! A request carries a *credential*, which authenticates it: `--token`, a saved session or the admin token. It also
//! carries causal tokens, which earlier commands have saved: those for this command's URLs, and that of the latest
//! write if it went to another URL. Saved state can be out of date, so the client recovers from these refusals:
//!
//! | The server says | The client |
//! |---|---|
//! | the session has ended | retries with the admin token, if this machine has one |
//! | a causal token is invalid | retries without the token of the other URL, and then without any |
//! | it lacks the writes of a causal token | retries without the token of the other URL; then forgets all and fails |

mod args;
mod error;
mod request;

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hyper::header::ETAG;
use hyper::{HeaderMap, Method, StatusCode};
use knot_api::error::AuthFailure;
use knot_client::{CausalToken, ErrorKind, ErrorResponse, Failover, ServerUrl};
use knot_domain::accounts::Secret;
use knot_formats::json;
use knot_node::storage::ADMIN_TOKEN_FILE;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use self::args::ClientArgs;
pub(super) use self::args::ensure_lasting;
pub use self::error::ClientError;
pub(super) use self::error::translate;
pub use self::request::{Ask, Reply, with_query};
use super::causal::CausalTokens;
use super::connect::{Answer, Endpoint, LocalRouting};
use super::local::Local;
use super::sessions;

pub(super) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// How a client authenticates. `--token` overrides all but `Anonymous`.
#[derive(Clone, Copy, Debug)]
enum AuthMode {
    /// The saved session while the server accepts it, else the admin token.
    Login,
    AdminToken,
    Anonymous,
}

/// The credentials that a client may send to one server.
struct Credentials {
    preferred: Option<String>,
    /// The admin token, if `preferred` is a saved session.
    fallback: Option<String>,
}

impl AuthMode {
    fn credentials(self, args: &ClientArgs, local: &Local, endpoint: &Endpoint) -> Result<Credentials, ClientError> {
        let preferred = match (&args.token, self) {
            (_, Self::Anonymous) => None,
            (Some(token), _) => Some(token.clone()),
            (None, Self::AdminToken) => local.admin_token_for(args, endpoint)?,
            (None, Self::Login) => {
                // Sessions are keyed by URL, so none leaks to another cluster.
                if let Some(session) = sessions::saved_session(&endpoint.url) {
                    // An unreadable `admin.token` is no error here: it is only the fallback for an expired session.
                    let fallback = local.admin_token_for(args, endpoint).unwrap_or_default();
                    return Ok(Credentials { preferred: Some(session), fallback });
                }
                local.admin_token_for(args, endpoint)?
            }
        };
        Ok(Credentials { preferred, fallback: None })
    }
}

#[derive(Clone, Copy, Debug)]
enum Connections {
    /// A command's runtime stands still while it waits for input, and would miss that an idle connection has closed.
    OnePerRequest,
    Reused,
}

/// What the CLI knows about the credentials of one server.
#[derive(Debug)]
struct ServerAuth {
    url: ServerUrl,
    has_credential: bool,
    /// The admin token, which replaces a saved session once the server has refused that.
    fallback: Option<Secret>,
    uses_fallback: AtomicBool,
}

impl ServerAuth {
    fn new(url: ServerUrl, has_credential: bool, fallback: Option<String>) -> Self {
        Self { url, has_credential, fallback: fallback.map(Secret::new), uses_fallback: false.into() }
    }

    /// Makes later requests use the admin token. Returns false if there is none, or if it is in use already.
    fn switch_to_fallback(&self) -> bool {
        self.fallback.is_some() && !self.uses_fallback.swap(true, Ordering::Relaxed)
    }
}

/// Opens one connection per request, unless a command asks for reuse.
///
/// Of several servers, it uses the first ready one until that fails. It never repeats a write that may have been applied.
/// Each request carries the causal token of the latest write, so that no server answers from an earlier state.
#[derive(Clone, Debug)]
pub struct Client {
    inner: knot_client::Client,
    /// There is an entry for each server that `inner` was built with.
    servers: Arc<[ServerAuth]>,
    /// Why the local configuration was ignored, for the hint after a refused request.
    config_error: Option<String>,
    causal: Arc<CausalTokens>,
}

// Released programs may rely on these. A panic in a call drops its connection, and leaves the shared state usable.
impl UnwindSafe for Client {}
impl RefUnwindSafe for Client {}

impl Client {
    /// `url` may list several servers, separated by commas.
    pub fn new(url: &str, token: Option<&str>, trusted: Vec<PathBuf>) -> Result<Self, ClientError> {
        let client = Self::from_endpoints(Endpoint::parse_list(url)?, trusted, Connections::OnePerRequest)?;
        match token {
            Some(token) => client.with_token(token),
            None => Ok(client),
        }
    }

    /// A client without credentials.
    fn from_endpoints(
        endpoints: Vec<Endpoint>,
        trusted: Vec<PathBuf>,
        connections: Connections,
    ) -> Result<Self, ClientError> {
        let servers = endpoints.iter().map(|endpoint| ServerAuth::new(endpoint.server.clone(), false, None)).collect();
        let builder = knot_client::Client::builder().servers(endpoints.iter().map(|endpoint| &endpoint.url));
        let builder = match connections {
            Connections::OnePerRequest => builder.without_connection_reuse(),
            Connections::Reused => builder,
        };
        let builder = builder.routing(LocalRouting { endpoints, trusted });
        let inner = builder.on_failover(warn_of_failover).build().map_err(translate)?;
        Ok(Self { inner, servers, config_error: None, causal: Arc::default() })
    }

    /// Refuses a list of servers. Use it for commands that would do harm on another server than the intended one.
    pub(super) fn for_one_server(args: &ClientArgs) -> Result<Self, ClientError> {
        args.ensure_one_server()?;
        Self::from_args(args)
    }

    /// Builds a client from flags, environment and local configuration.
    pub fn from_args(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::configured(&args.or_last_login(), AuthMode::Login, Connections::OnePerRequest)
    }

    /// Ignores the latest login, because the local server may be about to create its data folder.
    pub(super) fn for_starting_server(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::configured(args, AuthMode::Login, Connections::OnePerRequest)
    }

    /// Reuses its connections. For a command that sends many requests and never waits for input.
    pub(super) fn for_many_requests(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::configured(&args.or_last_login(), AuthMode::Login, Connections::Reused)
    }

    /// Uses the admin token and ignores saved sessions.
    pub(super) fn with_admin_token(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::configured(args, AuthMode::AdminToken, Connections::OnePerRequest)
    }

    pub(super) fn anonymous(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::configured(args, AuthMode::Anonymous, Connections::OnePerRequest)
    }

    /// Builds a client with the saved causal tokens, and with the credentials of each server.
    fn configured(args: &ClientArgs, mode: AuthMode, connections: Connections) -> Result<Self, ClientError> {
        let args = &args.given();
        let local = Local::from_args(args)?;
        let LocalRouting { endpoints, trusted } = args.routing(&local)?;
        let mut inner = Self::from_endpoints(endpoints.clone(), trusted, connections)?.inner;

        let mut servers = Vec::new();
        for endpoint in &endpoints {
            let Credentials { preferred, fallback } = mode.credentials(args, &local, endpoint)?;
            if let Some(token) = &preferred {
                inner = inner.with_token_for(&endpoint.server, token).map_err(translate)?;
            }
            servers.push(ServerAuth::new(endpoint.server.clone(), preferred.is_some(), fallback));
        }

        let causal = Arc::new(CausalTokens::load(endpoints.iter().map(|endpoint| endpoint.url.as_str())));
        Ok(Self { inner, servers: servers.into(), config_error: local.config_error, causal })
    }

    /// A client for the same servers that authenticates with `token`. Fails if it is not valid in a header.
    pub fn with_token(&self, token: &str) -> Result<Self, ClientError> {
        let servers = self.servers.iter().map(|server| ServerAuth::new(server.url.clone(), true, None)).collect();
        Ok(Self { inner: self.inner.with_token(token).map_err(translate)?, servers, ..self.clone() })
    }

    /// The server in use.
    #[must_use]
    pub fn url(&self) -> &str {
        self.inner.server().as_str()
    }

    /// A client for the server in use, without failover.
    pub(super) fn pinned(&self) -> Self {
        Self { inner: self.inner.pinned(), ..self.clone() }
    }

    pub(super) fn causal_tokens(&self) -> &CausalTokens {
        &self.causal
    }

    /// A client without failover or causal token for each server.
    pub(super) fn each(&self) -> impl Iterator<Item = Self> {
        self.inner.each_server().map(|inner| Self { inner, causal: Arc::default(), ..self.clone() })
    }

    /// Sends a request and parses the JSON response.
    pub async fn ask(&self, ask: Ask) -> Result<Reply, ClientError> {
        let answer = self.send(ask).await?;
        let status = answer.head.status;
        let etag = etag(&answer.head.headers);

        let body = answer.body.read(BODY_TIMEOUT).await.map_err(translate)?;
        let body = if body.is_empty() {
            Value::Null
        } else {
            json::read(&body).map_err(|error| self.malformed(format!("the response is not JSON ({error})")))?
        };
        Ok(Reply { status, etag, body })
    }

    /// Like [`Client::ask`], but leaves the body unparsed.
    pub(super) async fn fetch(&self, ask: Ask) -> Result<Bytes, ClientError> {
        self.send(ask).await?.body.read(BODY_TIMEOUT).await.map_err(translate)
    }

    /// Reads a response's body as its type, and leaves the body for `--json`.
    pub(super) fn view<T: DeserializeOwned>(&self, body: &Value) -> Result<T, ClientError> {
        T::deserialize(body).map_err(|error| self.malformed(error.to_string()))
    }

    /// Fails on a bad credential, so that a command learns of it before it reads and uploads its input.
    pub(super) async fn ensure_authenticated(&self) -> Result<(), ClientError> {
        match self.send(Ask::new(Method::GET, "/api/users/whoami".to_owned())).await {
            // A token may be limited to collections.
            Ok(_) | Err(ClientError::Refused { status: StatusCode::FORBIDDEN, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns a streaming response.
    ///
    /// It repeats only a request that had no effect, and each time gives up a session or a causal token, so the loop
    /// ends.
    pub(super) async fn send(&self, ask: Ask) -> Result<Answer, ClientError> {
        loop {
            let saved = self.causal.current();
            let client = self.authenticated()?.with_causal_token(&saved);
            let outcome = client.send(ask.0.clone()).await;
            let latest = client.short_causal_token();
            if latest != saved {
                self.causal.replace(&latest.encode());
            }

            match outcome {
                Ok(response) => return Ok(response.into()),
                Err(error) => self.prepare_retry(error, &saved)?,
            }
        }
    }

    /// Gives up the session or causal token that has caused `error`, so that a retry can succeed. Fails if the error is
    /// final. `sent` is the causal token of the failed request.
    fn prepare_retry(&self, error: knot_client::Error, sent: &CausalToken) -> Result<(), ClientError> {
        if error.kind() == ErrorKind::Behind {
            self.on_server_behind()
        } else if error.kind() == ErrorKind::InvalidCausalToken {
            self.on_invalid_causal_token(error, sent)
        } else if error.kind() == ErrorKind::Unauthenticated {
            self.on_unauthenticated(error)
        } else {
            Err(self.explain(error))
        }
    }

    fn on_server_behind(&self) -> Result<(), ClientError> {
        let had_other_url = self.causal.forget_token_of_other_url();
        if !had_other_url {
            return Err(self.give_up_causal_tokens());
        }

        // The user chose this server, and may know that it is partitioned from the other one.
        eprintln!("warning: this server lacks your latest writes to another one; continuing without them");
        Ok(())
    }

    fn on_invalid_causal_token(&self, error: knot_client::Error, sent: &CausalToken) -> Result<(), ClientError> {
        // The other URL may belong to another cluster.
        let had_other_url = self.causal.drop_token_of_other_url();
        if had_other_url {
            return Ok(());
        }
        if sent.is_empty() {
            return Err(self.explain(error));
        }

        // This command's own URL belongs to another cluster now.
        self.causal.forget();
        Ok(())
    }

    fn on_unauthenticated(&self, error: knot_client::Error) -> Result<(), ClientError> {
        let has_switched = error.response().is_some_and(|refusal| self.switch_to_fallback(refusal));
        if !has_switched {
            return Err(self.explain(error));
        }

        warn_of_ended_login();
        Ok(())
    }

    pub(super) fn malformed(&self, what: String) -> ClientError {
        ClientError::Malformed { url: self.url().to_owned(), what }
    }

    /// The inner client, with the admin token for each server that has refused the saved session.
    fn authenticated(&self) -> Result<knot_client::Client, ClientError> {
        let mut client = self.inner.clone();
        for server in self.servers.iter() {
            if server.uses_fallback.load(Ordering::Relaxed)
                && let Some(token) = &server.fallback
            {
                client = client.with_token_for(&server.url, token.reveal()).map_err(translate)?;
            }
        }
        Ok(client)
    }

    /// Switches the refusing server to the admin token, if it did not know the session. Returns whether it switched.
    fn switch_to_fallback(&self, refusal: &ErrorResponse) -> bool {
        matches!(auth_failure(refusal), Some(AuthFailure::Required | AuthFailure::Joining))
            && self.refusing_server(refusal).is_some_and(ServerAuth::switch_to_fallback)
    }

    fn refusing_server(&self, refusal: &ErrorResponse) -> Option<&ServerAuth> {
        self.servers.iter().find(|server| server.url == refusal.url)
    }

    /// Forgets the causal tokens and says so. Their writes may never arrive, so only one command fails for them.
    fn give_up_causal_tokens(&self) -> ClientError {
        let hint = if self.causal.forget() {
            "run the command again to continue without waiting for them".to_owned()
        } else {
            let folder = sessions::folder().unwrap_or_default().join("causal");
            format!("to continue without waiting for them, remove {}", folder.display())
        };
        let error = "no reachable server holds your latest writes: they are delayed, or were lost in a restore";
        ClientError::Refused { status: StatusCode::SERVICE_UNAVAILABLE, error: error.to_owned(), hint: Some(hint) }
    }

    /// Like [`translate`], with what only this client knows: its credentials, and whether it has other servers.
    fn explain(&self, error: knot_client::Error) -> ClientError {
        let is_unanswered = error.kind() == ErrorKind::OutcomeUnknown && self.inner.each_server().count() > 1;
        let login_hint = error.response().and_then(|refusal| self.login_hint(refusal));
        match (translate(error), login_hint) {
            (ClientError::Unreachable { url, source }, _) if is_unanswered => ClientError::Unanswered { url, source },
            (ClientError::Refused { status, error, .. }, hint @ Some(_)) => {
                ClientError::Refused { status, error, hint }
            }
            (error, _) => error,
        }
    }

    /// Says how to authenticate, if the server has refused the request's credential, or the request had none.
    fn login_hint(&self, refusal: &ErrorResponse) -> Option<String> {
        use AuthFailure::{FactorRequired, WrongCode, WrongPassword};
        let is_about_body = matches!(auth_failure(refusal), Some(WrongPassword | WrongCode | FactorRequired));
        if refusal.status != StatusCode::UNAUTHORIZED || is_about_body {
            return None;
        }

        let ServerAuth { url, has_credential, .. } = self.refusing_server(refusal)?;
        if *has_credential {
            return Some(format!(
                "the token is invalid or the session has expired: run `knot login NAME --server {url}` or `knot logout`; each server has its own admin token, in {ADMIN_TOKEN_FILE} in its data folder"
            ));
        }
        let config_error =
            self.config_error.as_ref().map(|why| format!("; the configuration here was not used: {why}"));
        Some(format!(
            "pass --token, run `knot login NAME`, or pass the --data-dir that contains {ADMIN_TOKEN_FILE}{}",
            config_error.unwrap_or_default()
        ))
    }
}

fn auth_failure(refusal: &ErrorResponse) -> Option<AuthFailure> {
    refusal.body.as_ref()?.auth_failure()
}

/// Warns once in a process, because a command that polls creates a client for each request.
fn warn_of_ended_login() {
    static WARNING: std::sync::Once = std::sync::Once::new();
    WARNING.call_once(|| {
        eprintln!(
            "warning: the saved login has ended, so this command uses {ADMIN_TOKEN_FILE}; run `knot logout` or `knot login NAME`"
        );
    });
}

fn warn_of_failover(Failover { from, error, to, .. }: Failover) {
    match to {
        Some(to) => eprintln!("warning: {}; trying {to}", translate(error)),
        None => eprintln!("warning: skipping {from}: {}", translate(error)),
    }
}

pub(super) fn etag(headers: &HeaderMap) -> Option<String> {
    let tag = headers.get(ETAG)?.to_str().ok()?;
    Some(tag.trim_start_matches("W/").trim_matches('"').to_owned())
}
