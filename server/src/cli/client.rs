//! The CLI's client. It adds local configuration, saved tokens and the CLI's messages to [`knot_client`].

use std::fs::File;
use std::io::{self, Read};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use hyper::header::ETAG;
use hyper::{HeaderMap, Method, StatusCode};
use knot_api::error::AuthFailure;
use knot_client::{ApiRequest, ErrorKind, ErrorResponse, Failover, ServerUrl};
use knot_domain::accounts::Secret;
use knot_http::api::BODY_BYTES_MAX;
use knot_http::api::path::encode;
use knot_http::json;
use knot_node::storage::{ADMIN_TOKEN_FILE, SecretError, read_admin_token};
use knot_node::text;
use knot_node::tls::{CERT_FILE, TlsError};
use rustls::CertificateError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::causal::CausalTokens;
use super::connect::{Answer, Endpoint, LocalRouting};
use super::error::Exit;
use super::local::{Local, may_have_our_token};
use super::output::printable;
use super::sessions;
use crate::config::ConfigError;

const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const PROXY_HINT: &str = "check the proxy variable, or add the server to NO_PROXY";

/// Connection options.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Server")]
pub struct ClientArgs {
    /// Server URL, or several of one cluster separated by commas [default: from the local configuration]
    #[arg(long, env = "KNOT_SERVER", value_name = "URL")]
    pub server: Option<String>,
    /// The token [default: <data_dir>/admin.token]
    #[arg(long, env = "KNOT_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Data folder of the local server
    #[arg(long, value_name = "PATH")]
    pub data_dir: Option<PathBuf>,
    /// Configuration file of the local server
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Extra PEM certificate to trust, besides the system's and <data_dir>/cert.pem
    #[arg(long, env = "KNOT_CACERT", value_name = "FILE", value_parser = path_or_nothing())]
    pub cacert: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

impl ClientArgs {
    pub(super) fn ensure_one_server(&self) -> Result<(), ClientError> {
        match &self.given().server {
            Some(urls) if Endpoint::parse_list(urls)?.len() > 1 => Err(ClientError::SeveralServers),
            Some(_) | None => Ok(()),
        }
    }

    /// The servers to use, and how to reach them. Call it on the result of [`ClientArgs::given`].
    pub(super) fn routing(&self, local: &Local) -> Result<LocalRouting, ClientError> {
        let mut endpoints = Endpoint::parse_list(self.server.as_ref().unwrap_or(&local.url))?;
        for endpoint in &mut endpoints {
            if self.server.is_none() {
                endpoint.local = local.listen.clone();
                endpoint.uses_proxies = false;
            }
            if endpoint.is_local() {
                endpoint.own_certificate = local.certificate.clone();
            }
        }
        let mut trusted: Vec<PathBuf> = self.cacert.iter().cloned().collect();
        let own = local.data_dir.join(CERT_FILE);
        if endpoints.iter().any(|endpoint| endpoint.tls) && own.is_file() {
            trusted.push(own);
        }
        Ok(LocalRouting { endpoints, trusted })
    }

    /// Treats empty variables as unset.
    pub(super) fn given(&self) -> Self {
        let given = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
        Self {
            server: given(&self.server),
            token: given(&self.token),
            cacert: self.cacert.clone().filter(|path| !path.as_os_str().is_empty()),
            ..self.clone()
        }
    }
}

fn path_or_nothing() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

/// A failed request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// This text cannot be parsed as a server's URL.
    #[error("`{0}` is not a server's URL such as http://127.0.0.1:3000")]
    BadUrl(String),
    /// The connection to a server failed.
    #[error("cannot reach {url}: {source}")]
    Unreachable {
        /// The server's URL.
        url: String,
        /// The network error.
        source: io::Error,
    },
    /// One of several servers gave no response to a write. It may have taken effect, so the client tried no other.
    #[error("no response from {url}: {source}")]
    Unanswered {
        /// The server's URL.
        url: String,
        /// The network error.
        source: io::Error,
    },
    /// Several URLs were given to a command that acts on one server.
    #[error("this command acts on one server: give --server a single URL")]
    SeveralServers,
    /// The server's certificate failed verification.
    #[error("cannot trust {url}: {source}")]
    Untrusted {
        /// The server's URL.
        url: String,
        /// The TLS error.
        source: io::Error,
    },
    /// The URL says `https` and the server speaks plain HTTP, or the reverse.
    #[error("the server at {url} does not speak {}", if url.starts_with("https:") { "TLS" } else { "HTTP" })]
    WrongScheme {
        /// The URL that was tried.
        url: String,
    },
    /// The server answered with an error.
    #[error("{error}")]
    Refused {
        /// The response's HTTP status.
        status: StatusCode,
        /// What went wrong, as a message for the user.
        error: String,
        /// What the user can do about it, if known.
        hint: Option<String>,
    },
    /// The response is not what a knot server sends.
    #[error("{url} does not answer like a knot server: {what}")]
    Malformed {
        /// The server's URL.
        url: String,
        /// What was wrong with the response.
        what: String,
    },
    /// A part of the request is not valid in HTTP. Holds the name of that part.
    #[error("{0} contains invalid characters")]
    Unsendable(&'static str),
    /// The HTTP proxy could not be used.
    #[error("cannot use the proxy for {url}: {why}")]
    Proxy {
        /// The server's URL, not the proxy's.
        url: String,
        /// The cause, as a message for the user.
        why: String,
    },
    /// The client's TLS setup failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The local admin token could not be read.
    #[error(transparent)]
    Token(#[from] SecretError),
    /// The local configuration could not be loaded.
    #[error(transparent)]
    Config(#[from] ConfigError),
}

impl ClientError {
    pub(super) fn exit(&self) -> Exit {
        match self {
            Self::BadUrl(_) | Self::SeveralServers | Self::Unsendable(_) | Self::Proxy { .. } | Self::Config(_) => {
                Exit::Usage
            }
            Self::Unreachable { .. } | Self::Unanswered { .. } | Self::Untrusted { .. } | Self::WrongScheme { .. } => {
                Exit::Unreachable
            }
            Self::Malformed { .. } | Self::Tls(_) | Self::Token(_) => Exit::Failure,
            Self::Refused { status, .. } => match *status {
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Exit::Denied,
                StatusCode::NOT_FOUND | StatusCode::GONE => Exit::NotFound,
                StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED => Exit::Conflict,
                _ => Exit::Failure,
            },
        }
    }

    pub(super) fn hint(&self) -> Option<String> {
        match self {
            Self::Refused { hint, .. } => hint.clone(),
            Self::Proxy { .. } => Some(PROXY_HINT.to_owned()),
            Self::Unreachable { source, .. } if is_through_proxy(source) => Some(PROXY_HINT.to_owned()),
            Self::Unreachable { source, .. } => Some(why_unreachable(source).to_owned()),
            Self::Untrusted { source, .. } => Some(
                match source.get_ref().and_then(|inner| inner.downcast_ref()) {
                    Some(rustls::Error::InvalidCertificate(
                        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
                    )) => "use a host name that the certificate covers, or set `url` on the server and remove its certificate",
                    _ => "pass the server's certificate with --cacert <data_dir>/cert.pem",
                }
                .to_owned(),
            ),
            Self::WrongScheme { url } => Some(match url.split_once("://") {
                Some(("https", rest)) => format!("the server may not use TLS: try http://{rest}"),
                Some((_, rest)) => format!("the server may require TLS: try https://{rest}"),
                None => return None,
            }),
            Self::Unanswered { .. } => Some("the write may have been applied, so it was not sent to another server; check before you retry".to_owned()),
            Self::BadUrl(_)
            | Self::SeveralServers
            | Self::Malformed { .. }
            | Self::Unsendable(_)
            | Self::Tls(_)
            | Self::Token(_)
            | Self::Config(_) => None,
        }
    }
}

/// Marks an I/O error that concerns the proxy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ProxyFailure(String);

fn is_through_proxy(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<ProxyFailure>())
}

fn why_unreachable(error: &io::Error) -> &'static str {
    let kind = error.kind();
    let has_closed = [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset, io::ErrorKind::BrokenPipe];
    if kind == io::ErrorKind::TimedOut {
        "the connection timed out: check the address, the firewall and the server's log"
    } else if has_closed.contains(&kind) {
        "the server closed the connection: it is overloaded or shutting down; check its log"
    } else {
        "is it running? start one with `knot server` or `knot demo`"
    }
}

/// A request builder.
#[derive(Clone, Debug)]
pub struct Ask(ApiRequest);

impl Ask {
    /// `path` must be percent-encoded and may include a query.
    #[must_use]
    pub fn new(method: Method, path: String) -> Self {
        Self(ApiRequest::new(method, path))
    }

    /// Sets the request's body. `kind` is its `Content-Type`.
    #[must_use]
    pub fn body(self, kind: &'static str, body: impl Into<Bytes>) -> Self {
        Self(self.0.body(kind, body))
    }

    /// Sets the header if there is a value. Fails on invalid characters.
    pub fn header(self, name: &'static str, value: Option<&str>) -> Result<Self, ClientError> {
        let Some(value) = value else { return Ok(self) };
        self.0.header(name, value).map(Self).map_err(translate)
    }

    /// Extends the response timeout.
    #[must_use]
    pub fn waiting(self, wait: Duration) -> Self {
        Self(self.0.waiting(wait))
    }

    /// Appends the fields of `query` as parameters.
    pub(super) fn parameters(self, query: &impl Serialize) -> Result<Self, ClientError> {
        self.0.query(query).map(Self).map_err(translate)
    }
}

/// A successful response.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The HTTP status, which tells for example a creation from an update.
    pub status: StatusCode,
    /// The document's etag, without quotes.
    pub etag: Option<String>,
    /// Null if empty.
    pub body: Value,
}

#[derive(Clone, Copy, Debug)]
enum Credential {
    /// The saved session while the server accepts it, else the admin token.
    Login,
    Machine,
    Anonymous,
}

#[derive(Clone, Copy, Debug)]
enum Connections {
    /// A command's runtime stands still while it waits for input, and would miss that an idle connection has closed.
    OnePerRequest,
    Reused,
}

/// What the CLI knows about the credentials of one server.
#[derive(Debug)]
struct Target {
    url: ServerUrl,
    has_token: bool,
    /// The admin token, if the server gets a saved session.
    spare: Option<Secret>,
    uses_spare: AtomicBool,
}

impl Target {
    fn new(url: ServerUrl, has_token: bool, spare: Option<String>) -> Self {
        Self { url, has_token, spare: spare.map(Secret::new), uses_spare: false.into() }
    }

    /// Returns whether the next request has another token.
    fn switch_to_spare(&self) -> bool {
        self.spare.is_some() && !self.uses_spare.swap(true, Ordering::Relaxed)
    }
}

/// Opens one connection per request, unless a command asks for reuse.
///
/// Of several servers, it uses the first ready one until that fails. It never repeats a write that may have been applied.
/// Each request carries the causal token of the latest write, so that no server answers from an earlier state.
#[derive(Clone, Debug)]
pub struct Client {
    inner: knot_client::Client,
    /// One for each server that `inner` was built with.
    targets: Arc<[Target]>,
    config_error: Option<String>,
    causal: Arc<CausalTokens>,
}

// Released programs may rely on these. A panic in a call drops its connection, and leaves the shared state usable.
impl UnwindSafe for Client {}
impl RefUnwindSafe for Client {}

impl Client {
    /// `url` may list several servers, separated by commas.
    pub fn new(url: &str, token: Option<&str>, trusted: Vec<PathBuf>) -> Result<Self, ClientError> {
        let client = Self::over(Endpoint::parse_list(url)?, trusted, Connections::OnePerRequest)?;
        match token {
            Some(token) => client.with_token(token),
            None => Ok(client),
        }
    }

    /// A client without credentials.
    fn over(endpoints: Vec<Endpoint>, trusted: Vec<PathBuf>, connections: Connections) -> Result<Self, ClientError> {
        let targets = endpoints.iter().map(|endpoint| Target::new(endpoint.server.clone(), false, None)).collect();
        let builder = knot_client::Client::builder().servers(endpoints.iter().map(|endpoint| &endpoint.url));
        let builder = match connections {
            Connections::OnePerRequest => builder.without_connection_reuse(),
            Connections::Reused => builder,
        };
        let builder = builder.routing(LocalRouting { endpoints, trusted });
        let inner = builder.on_failover(warn_of_failover).build().map_err(translate)?;
        Ok(Self { inner, targets, config_error: None, causal: Arc::default() })
    }

    /// For commands that would do harm on another server than the intended one.
    pub(super) fn for_one_server(args: &ClientArgs) -> Result<Self, ClientError> {
        args.ensure_one_server()?;
        Self::from_args(args)
    }

    /// Builds a client from flags, environment and local configuration.
    pub fn from_args(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::of(args, Credential::Login, Connections::OnePerRequest)
    }

    /// Reuses its connections. For a command that sends many requests and never waits for input.
    pub(super) fn for_many_requests(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::of(args, Credential::Login, Connections::Reused)
    }

    /// Uses the admin token and ignores saved sessions.
    pub(super) fn with_admin_token(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::of(args, Credential::Machine, Connections::OnePerRequest)
    }

    pub(super) fn anonymous(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::of(args, Credential::Anonymous, Connections::OnePerRequest)
    }

    fn of(args: &ClientArgs, credential: Credential, connections: Connections) -> Result<Self, ClientError> {
        let args = &args.given();
        let local = Local::of(args)?;
        let LocalRouting { endpoints, trusted } = args.routing(&local)?;
        let (mut inner, mut targets) = (Self::over(endpoints.clone(), trusted, connections)?.inner, Vec::new());
        for endpoint in &endpoints {
            let ours = may_have_our_token(args, endpoint);
            let own = || if ours { read_admin_token(&local.data_dir) } else { Ok(None) };
            let mut spare = None;
            let token = match (&args.token, credential) {
                (_, Credential::Anonymous) => None,
                (Some(token), _) => Some(token.clone()),
                (None, Credential::Machine) => own()?,
                // Sessions are keyed by URL, so none leaks to another cluster.
                (None, Credential::Login) => match sessions::saved_session(&endpoint.url) {
                    Some(session) => {
                        // An unreadable `admin.token` is no error here: it is only the fallback for an expired session.
                        spare = own().unwrap_or_default();
                        Some(session)
                    }
                    None => own()?,
                },
            };
            if let Some(token) = &token {
                inner = inner.with_token_for(&endpoint.server, token).map_err(translate)?;
            }
            targets.push(Target::new(endpoint.server.clone(), token.is_some(), spare));
        }
        let causal = Arc::new(CausalTokens::load(endpoints.iter().map(|endpoint| endpoint.url.as_str())));
        Ok(Self { inner, targets: targets.into(), config_error: local.config_error, causal })
    }

    /// A client for the same servers that authenticates with `token`. Fails if it is not valid in a header.
    pub fn with_token(&self, token: &str) -> Result<Self, ClientError> {
        let targets = self.targets.iter().map(|target| Target::new(target.url.clone(), true, None)).collect();
        Ok(Self { inner: self.inner.with_token(token).map_err(translate)?, targets, ..self.clone() })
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
        let (status, etag) = (answer.head.status, etag(&answer.head.headers));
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

    /// Fails on a bad token, so that a command learns of it before it reads and uploads its input.
    pub(super) async fn ensure_authenticated(&self) -> Result<(), ClientError> {
        match self.send(Ask::new(Method::GET, "/api/users/whoami".to_owned())).await {
            // A token may be limited to collections.
            Ok(_) | Err(ClientError::Refused { status: StatusCode::FORBIDDEN, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns a streaming response.
    ///
    /// It repeats only a request that had no effect, and each time gives up a token, so the loop ends.
    #[expect(clippy::wildcard_enum_match_arm, reason = "every other kind of error is final")]
    pub(super) async fn send(&self, ask: Ask) -> Result<Answer, ClientError> {
        loop {
            let saved = self.causal.current();
            let client = self.authenticated()?.with_causal_token(&saved);
            let outcome = client.send(ask.0.clone()).await;
            let latest = client.short_causal_token();
            if latest != saved {
                self.causal.replace(&latest.encode());
            }
            let error = match outcome {
                Ok(response) => return Ok(response.into()),
                Err(error) => error,
            };
            match error.kind() {
                // The latest write went to another cluster.
                ErrorKind::InvalidCausalToken if self.causal.drop_borrowed() => {}
                // The URL belongs to another cluster now.
                ErrorKind::InvalidCausalToken if !saved.is_empty() => {
                    self.causal.forget();
                }
                // The user chose this server, and may know that it is partitioned.
                ErrorKind::Behind if self.causal.give_up_borrowed() => {
                    eprintln!("warning: this server lacks your latest writes to another one; continuing without them");
                }
                ErrorKind::Behind => return Err(self.give_up_token()),
                ErrorKind::Unauthenticated if error.response().is_some_and(|refusal| self.switch_to_spare(refusal)) => {
                    // A command that polls creates a client for each request.
                    static WARNING: std::sync::Once = std::sync::Once::new();
                    WARNING.call_once(|| eprintln!(
                        "warning: the saved login has ended, so this command uses {ADMIN_TOKEN_FILE}; run `knot logout` or `knot login NAME`"
                    ));
                }
                _ => return Err(self.explain(error)),
            }
        }
    }

    pub(super) fn malformed(&self, what: String) -> ClientError {
        ClientError::Malformed { url: self.url().to_owned(), what }
    }

    /// The inner client, with the admin token for each server that has refused the saved session.
    fn authenticated(&self) -> Result<knot_client::Client, ClientError> {
        let switched = self.targets.iter().filter(|target| target.uses_spare.load(Ordering::Relaxed));
        let mut spares = switched.filter_map(|target| Some((&target.url, target.spare.as_ref()?.reveal())));
        spares.try_fold(self.inner.clone(), |client, (url, token)| client.with_token_for(url, token)).map_err(translate)
    }

    fn switch_to_spare(&self, refusal: &ErrorResponse) -> bool {
        matches!(auth_failure(refusal), Some(AuthFailure::Required | AuthFailure::Joining))
            && self.target(refusal).is_some_and(Target::switch_to_spare)
    }

    fn target(&self, refusal: &ErrorResponse) -> Option<&Target> {
        self.targets.iter().find(|target| target.url == refusal.url)
    }

    /// The writes may never arrive, so only one command fails for them.
    fn give_up_token(&self) -> ClientError {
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

    fn login_hint(&self, refusal: &ErrorResponse) -> Option<String> {
        if refusal.status != StatusCode::UNAUTHORIZED || auth_failure(refusal) == Some(AuthFailure::WrongPassword) {
            return None;
        }
        if self.target(refusal)?.has_token {
            return Some(format!(
                "the token is invalid or the session has expired: run `knot login NAME` or `knot logout`; each server has its own admin token, in {ADMIN_TOKEN_FILE} in its data folder"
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

pub(super) fn translate(error: knot_client::Error) -> ClientError {
    use knot_client::Error;
    match error {
        Error::InvalidUrl(url) => ClientError::BadUrl(url),
        Error::InvalidPart(part) => ClientError::Unsendable(part),
        Error::Routing { url, source, .. } => match source.downcast() {
            Ok(ours) => *ours,
            Err(other) => ClientError::Unreachable { url: url.to_string(), source: io::Error::other(other) },
        },
        Error::Unreachable { url, source, .. } => ClientError::Unreachable { url: url.to_string(), source },
        Error::Proxy { url, why, .. } => {
            ClientError::Unreachable { url: url.to_string(), source: io::Error::other(ProxyFailure(why)) }
        }
        Error::Untrusted { url, source, .. } => ClientError::Untrusted { url: url.to_string(), source },
        Error::WrongScheme(url) => ClientError::WrongScheme { url: url.to_string() },
        Error::Interrupted { url, why, .. } | Error::Decode { url, why, .. } => {
            ClientError::Malformed { url: url.to_string(), what: why }
        }
        Error::Refused(refusal) => refused(&refusal),
        Error::OutcomeUnknown(cause) => translate(*cause),
        Error::NoServer | Error::InvalidTls(_) | Error::Encode(_) | _ => ClientError::Unsendable("the request"),
    }
}

fn refused(ErrorResponse { url, status, body, .. }: &ErrorResponse) -> ClientError {
    let Some(body) = body else {
        return ClientError::Refused { status: *status, error: format!("{url} answered {status}"), hint: None };
    };
    let hint = match body.urls.as_deref() {
        _ if *status != StatusCode::MISDIRECTED_REQUEST => Some(body.hint.clone()).filter(|hint| !hint.is_empty()),
        None => None,
        Some([]) => Some("no live server is known in that zone: see `knot cluster members`".to_owned()),
        Some(urls) => Some(format!("ask a server inside the zone with --server: {}", urls.join(" "))),
    };
    ClientError::Refused { status: *status, error: printable(&body.error), hint: hint.as_deref().map(printable) }
}

fn auth_failure(refusal: &ErrorResponse) -> Option<AuthFailure> {
    refusal.body.as_ref()?.auth_failure()
}

fn warn_of_failover(Failover { from, error, to, .. }: Failover) {
    match to {
        Some(to) => eprintln!("warning: {}; trying {to}", translate(error)),
        None => eprintln!("warning: skipping {from}: {}", translate(error)),
    }
}

fn etag(headers: &HeaderMap) -> Option<String> {
    let tag = headers.get(ETAG)?.to_str().ok()?;
    Some(tag.trim_start_matches("W/").trim_matches('"').to_owned())
}

/// Appends the parameters that have values.
#[must_use]
pub fn with_query(path: &str, parameters: &[(&str, Option<String>)]) -> String {
    let mut full = path.to_owned();
    let mut separator = '?';
    for (name, value) in parameters {
        if let Some(value) = value {
            full.push(separator);
            full.push_str(name);
            full.push('=');
            full.push_str(&encode(value));
            separator = '&';
        }
    }
    full
}

/// Reads `@file`, stdin or literal text. Checks the size here, since a server's refusal can be lost when it closes the
/// connection mid-upload.
pub(super) fn body_of(argument: Option<&str>) -> io::Result<String> {
    let body = match argument {
        None | Some("-") => read_limited(io::stdin().lock())?,
        Some(text) => match text.strip_prefix('@') {
            Some(path) => read_limited(File::open(path)?)?,
            None => text.as_bytes().to_vec(),
        },
    };
    if body.len() > BODY_BYTES_MAX {
        let why = format!("longer than {BODY_BYTES_MAX} bytes; split the document into several");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    let text = text::decode(&body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(text.into_owned())
}

fn read_limited(from: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(BODY_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_encoded() {
        let query = [("prefix", Some("a&b".to_owned())), ("after", None), ("limit", Some("5".to_owned()))];
        assert_eq!(with_query("/x", &query), "/x?prefix=a%26b&limit=5");
    }
}
