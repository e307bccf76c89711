//! The HTTP API client.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, ETAG, HOST, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, Request, StatusCode};
use knot_http::api::BODY_BYTES_MAX;
use knot_http::api::path::encode;
use knot_http::json;
use knot_node::storage::{ADMIN_TOKEN_FILE, SecretError, read_admin_token};
use knot_node::text;
use knot_node::tls::{CERT_FILE, TlsError};
use rustls::CertificateError;
use serde_json::Value;

use super::causal::{self, CausalTokens};
use super::connect::{Answer, Connection, Endpoint, is_through_proxy};
use super::error::Exit;
use super::local::{Local, may_have_our_token};
use super::output::printable;
use super::sessions;
use crate::config::ConfigError;

/// Added to any wait that the request specifies.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// A page holds at most 4 MiB plus one document, which may have the maximum size.
const ANSWER_BYTES_MAX: usize = 128 << 20;
/// An overloaded server answers `/readyz` after 2 s.
const READY_TIMEOUT: Duration = Duration::from_secs(3);
const PROXY_HINT: &str = "check the proxy variable, or add the server to NO_PROXY";
const NONE_CHOSEN: usize = usize::MAX;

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

    /// Treats empty variables as unset.
    fn given(&self) -> Self {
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
pub struct Ask {
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Bytes,
    wait: Duration,
}

impl Ask {
    /// `path` must be percent-encoded and may include a query.
    #[must_use]
    pub fn new(method: Method, path: String) -> Self {
        Self { method, path, headers: HeaderMap::new(), body: Bytes::new(), wait: ANSWER_TIMEOUT }
    }

    /// Sets the request's body. `kind` is its `Content-Type`.
    #[must_use]
    pub fn body(mut self, kind: &'static str, body: impl Into<Bytes>) -> Self {
        self.headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        self.body = body.into();
        self
    }

    /// Sets the header if there is a value. Fails on invalid characters.
    pub fn header(mut self, name: &'static str, value: Option<&str>) -> Result<Self, ClientError> {
        if let Some(value) = value {
            let value = HeaderValue::from_str(value).map_err(|_| ClientError::Unsendable(name))?;
            self.headers.insert(HeaderName::from_static(name), value);
        }
        Ok(self)
    }

    /// Extends the response timeout.
    #[must_use]
    pub fn waiting(mut self, wait: Duration) -> Self {
        self.wait += wait;
        self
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

/// One server, and the token that it may receive.
#[derive(Clone, Debug)]
struct Target {
    endpoint: Endpoint,
    token: Option<HeaderValue>,
    /// The admin token, if `token` is a saved session.
    spare: Option<Arc<Spare>>,
}

#[derive(Debug)]
struct Spare {
    token: Option<HeaderValue>,
    is_in_use: AtomicBool,
}

impl Target {
    fn new(endpoint: Endpoint, token: Option<&str>) -> Result<Self, ClientError> {
        let token = token.map(|token| HeaderValue::from_str(&format!("Bearer {token}"))).transpose();
        let mut token = token.map_err(|_| ClientError::Unsendable("the token"))?;
        if let Some(token) = &mut token {
            token.set_sensitive(true);
        }
        Ok(Self { endpoint, token, spare: None })
    }

    fn with_spare(self, token: &str) -> Result<Self, ClientError> {
        let token = Self::new(self.endpoint.clone(), Some(token))?.token;
        Ok(Self { spare: Some(Arc::new(Spare { token, is_in_use: false.into() })), ..self })
    }

    /// Returns whether the next request has another token.
    fn switch_to_spare(&self) -> bool {
        self.spare.as_ref().is_some_and(|spare| !spare.is_in_use.swap(true, Ordering::Relaxed))
    }

    fn request(&self, ask: &Ask) -> Result<Request<Full<Bytes>>, ClientError> {
        let mut request = Request::builder()
            .method(&ask.method)
            .uri(&ask.path)
            .body(Full::new(ask.body.clone()))
            .map_err(|_| ClientError::Unsendable("the path"))?;
        *request.headers_mut() = ask.headers.clone();
        let host = HeaderValue::from_str(self.endpoint.authority());
        request.headers_mut().insert(HOST, host.map_err(|_| ClientError::Unsendable("the URL"))?);
        let spare = self.spare.as_ref().filter(|spare| spare.is_in_use.load(Ordering::Relaxed));
        if let Some(token) = spare.map_or(&self.token, |spare| &spare.token) {
            request.headers_mut().insert(AUTHORIZATION, token.clone());
        }
        Ok(request)
    }
}

/// Whether another server may receive a failed request.
enum Failure {
    Repeatable(ClientError),
    Final(ClientError),
    /// The server lacks the writes of the causal token, and did nothing.
    Behind(ClientError),
    /// The server cannot check the causal token, and did nothing.
    InvalidToken(ClientError),
    /// The server does not know the caller, and did nothing.
    Unauthenticated(ClientError),
}

impl Failure {
    fn into_error(self) -> ClientError {
        let (Self::Repeatable(error)
        | Self::Final(error)
        | Self::Behind(error)
        | Self::InvalidToken(error)
        | Self::Unauthenticated(error)) = self;
        error
    }
}

/// Opens one connection per request.
///
/// Of several servers, it uses the first ready one until that fails. It never repeats a write that may have been applied.
/// Each request carries the causal token of the latest write, so that no server answers from an earlier state.
#[derive(Clone, Debug)]
pub struct Client {
    /// Never empty.
    targets: Vec<Target>,
    chosen: Arc<AtomicUsize>,
    trusted: Vec<PathBuf>,
    config_error: Option<String>,
    causal: Arc<CausalTokens>,
}

impl Client {
    /// `url` may list several servers, separated by commas.
    pub fn new(url: &str, token: Option<&str>, trusted: Vec<PathBuf>) -> Result<Self, ClientError> {
        let targets = Endpoint::parse_list(url)?.into_iter().map(|endpoint| Target::new(endpoint, token));
        Ok(Self::over(targets.collect::<Result<_, _>>()?, trusted, None))
    }

    fn over(targets: Vec<Target>, trusted: Vec<PathBuf>, config_error: Option<String>) -> Self {
        let chosen = if targets.len() == 1 { 0 } else { NONE_CHOSEN };
        Self { targets, chosen: Arc::new(chosen.into()), trusted, config_error, causal: Arc::default() }
    }

    /// For commands that would do harm on another server than the intended one.
    pub(super) fn for_one_server(args: &ClientArgs) -> Result<Self, ClientError> {
        args.ensure_one_server()?;
        Self::from_args(args)
    }

    /// Builds a client from flags, environment and local configuration.
    pub fn from_args(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::of(args, Credential::Login)
    }

    /// Uses the admin token and ignores saved sessions.
    pub(super) fn with_admin_token(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::of(args, Credential::Machine)
    }

    pub(super) fn anonymous(args: &ClientArgs) -> Result<Self, ClientError> {
        Self::of(args, Credential::Anonymous)
    }

    fn of(args: &ClientArgs, credential: Credential) -> Result<Self, ClientError> {
        let args = &args.given();
        let local = Local::of(args)?;
        let mut targets = Vec::new();
        for mut endpoint in Endpoint::parse_list(args.server.as_ref().unwrap_or(&local.url))? {
            if args.server.is_none() {
                endpoint.local = local.listen.clone();
                endpoint.uses_proxies = false;
            }
            if endpoint.is_local() {
                endpoint.own_certificate = local.certificate.clone();
            }
            let ours = may_have_our_token(args, &endpoint);
            let own = || if ours { read_admin_token(&local.data_dir) } else { Ok(None) };
            let mut spare = None;
            let token = match (&args.token, credential) {
                (_, Credential::Anonymous) => None,
                (Some(token), _) => Some(token.trim().to_owned()),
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
            let target = Target::new(endpoint, token.as_deref())?;
            targets.push(spare.as_deref().into_iter().try_fold(target, Target::with_spare)?);
        }
        let mut trusted: Vec<PathBuf> = args.cacert.iter().cloned().collect();
        let own = local.data_dir.join(CERT_FILE);
        if targets.iter().any(|target| target.endpoint.tls) && own.is_file() {
            trusted.push(own);
        }
        let causal = Arc::new(CausalTokens::load(targets.iter().map(|target| target.endpoint.url.as_str())));
        Ok(Self { causal, ..Self::over(targets, trusted, local.config_error) })
    }

    /// A client for the same servers that authenticates with `token`. Fails if it is not valid in a header.
    pub fn with_token(&self, token: &str) -> Result<Self, ClientError> {
        let targets = self.targets.iter().map(|target| Target::new(target.endpoint.clone(), Some(token)));
        Ok(Self { targets: targets.collect::<Result<_, _>>()?, ..self.clone() })
    }

    /// The server in use.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.target().endpoint.url
    }

    /// A client for the server in use, without failover.
    pub(super) fn pinned(&self) -> Self {
        Self { causal: self.causal.clone(), ..self.only(self.target()) }
    }

    pub(super) fn causal_tokens(&self) -> &CausalTokens {
        &self.causal
    }

    /// A client without failover or causal token for each server.
    pub(super) fn each(&self) -> impl Iterator<Item = Self> {
        self.targets.iter().map(|target| self.only(target))
    }

    fn only(&self, target: &Target) -> Self {
        Self::over(vec![target.clone()], self.trusted.clone(), self.config_error.clone())
    }

    fn target(&self) -> &Target {
        self.targets.get(self.chosen.load(Ordering::Relaxed)).unwrap_or(&self.targets[0])
    }

    /// Sends a request and parses the JSON response.
    pub async fn ask(&self, ask: Ask) -> Result<Reply, ClientError> {
        let answer = self.send(ask).await?;
        let (status, etag) = (answer.head.status, etag(&answer.head.headers));
        let body = self.read(answer).await?;
        let body = if body.is_empty() {
            Value::Null
        } else {
            json::read(&body).map_err(|error| self.malformed(format!("the response is not JSON ({error})")))?
        };
        Ok(Reply { status, etag, body })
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
    pub(super) async fn send(&self, ask: Ask) -> Result<Answer, ClientError> {
        let first = match self.chosen.load(Ordering::Relaxed) {
            NONE_CHOSEN => Box::pin(self.first_ready()).await,
            chosen => chosen,
        };
        let (mut at, mut is_behind, mut token) = (first, false, self.causal.header());
        loop {
            self.chosen.store(at, Ordering::Relaxed);
            let next = (at + 1) % self.targets.len();
            let failure = match Box::pin(self.attempt(&self.targets[at], &ask, token.clone())).await {
                Ok(answer) => return Ok(answer),
                // The latest write went to another cluster.
                Err(Failure::InvalidToken(_)) if self.causal.drop_borrowed() => {
                    token = self.causal.header();
                    continue;
                }
                // The URL belongs to another cluster now.
                Err(Failure::InvalidToken(_)) if token.is_some() => {
                    self.causal.forget();
                    token = None;
                    continue;
                }
                // The user chose this server, and may know that it is partitioned.
                Err(Failure::Behind(_)) if next == first && self.causal.give_up_borrowed() => {
                    eprintln!("warning: this server lacks your latest writes to another one; continuing without them");
                    token = self.causal.header();
                    continue;
                }
                Err(Failure::Unauthenticated(_)) if self.targets[at].switch_to_spare() => {
                    // A command that polls creates a client for each request.
                    static WARNING: std::sync::Once = std::sync::Once::new();
                    WARNING.call_once(|| eprintln!(
                        "warning: the saved login has ended, so this command uses {ADMIN_TOKEN_FILE}; run `knot logout` or `knot login NAME`"
                    ));
                    continue;
                }
                Err(failure) => failure,
            };
            is_behind |= matches!(failure, Failure::Behind(_));
            let is_final =
                matches!(failure, Failure::Final(_) | Failure::InvalidToken(_) | Failure::Unauthenticated(_));
            if is_final || next == first {
                return Err(if is_behind && !is_final { self.give_up_token() } else { failure.into_error() });
            }
            eprintln!("warning: {}; trying {}", failure.into_error(), self.targets[next].endpoint.url);
            at = next;
        }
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

    /// Keeps writes away from servers that hang or drain. If none is ready, a draining one may still answer.
    async fn first_ready(&self) -> usize {
        let ask = Ask { wait: READY_TIMEOUT, ..Ask::new(Method::GET, "/readyz".to_owned()) };
        for (at, target) in self.targets.iter().enumerate() {
            match self.attempt(target, &ask, None).await {
                Ok(_) => return at,
                Err(failure) => eprintln!("warning: skipping {}: {}", target.endpoint.url, failure.into_error()),
            }
        }
        0
    }

    async fn attempt(&self, target: &Target, ask: &Ask, token: Option<HeaderValue>) -> Result<Answer, Failure> {
        let is_read = ask.method.is_safe();
        let mut request = target.request(ask).map_err(Failure::Final)?;
        if let Some(token) = token {
            request.headers_mut().insert(causal::HEADER, token);
        }
        let connection = Connection::open(&target.endpoint, &self.trusted).await.map_err(Failure::Repeatable)?;
        let answer = match connection.send(&target.endpoint, request, ask.wait).await {
            Ok(answer) => answer,
            Err(error) if is_read => return Err(Failure::Repeatable(error)),
            Err(ClientError::Unreachable { url, source }) if self.targets.len() > 1 => {
                return Err(Failure::Final(ClientError::Unanswered { url, source }));
            }
            Err(error) => return Err(Failure::Final(error)),
        };
        let status = answer.head.status;
        // After a 5xx, the saved token stays as it is, and so still expires.
        if let Some(token) = answer.head.headers.get(causal::HEADER).filter(|_| !status.is_server_error()) {
            self.causal.replace(token.to_str().unwrap_or_default());
        }
        if status.is_success() {
            return Ok(answer);
        }
        let payload: Value = serde_json::from_slice(&self.read(answer).await.unwrap_or_default()).unwrap_or_default();
        let error = self.refusal(target, status, &payload);
        // A write may have been stored despite a 503.
        let is_repeatable = status == StatusCode::MISDIRECTED_REQUEST || (is_read && status.is_server_error());
        Err(match payload["causal"].as_str() {
            Some("behind") => Failure::Behind(error),
            Some("invalid") => Failure::InvalidToken(error),
            Some(_) => Failure::Repeatable(error),
            // A wrong password in the body is a 401 too.
            None if status == StatusCode::UNAUTHORIZED && payload["error"] == "authentication required" => {
                Failure::Unauthenticated(error)
            }
            None if is_repeatable => Failure::Repeatable(error),
            None => Failure::Final(error),
        })
    }

    pub(super) fn malformed(&self, what: String) -> ClientError {
        ClientError::Malformed { url: self.url().to_owned(), what }
    }

    async fn read(&self, answer: Answer) -> Result<Bytes, ClientError> {
        let reading = Limited::new(answer.body, ANSWER_BYTES_MAX).collect();
        match tokio::time::timeout(ANSWER_TIMEOUT, reading).await {
            Ok(Ok(body)) => Ok(body.to_bytes()),
            Ok(Err(error)) => Err(self.malformed(format!("the response was truncated ({error})"))),
            Err(_) => Err(self.malformed("the response timed out".to_owned())),
        }
    }

    fn refusal(&self, target: &Target, status: StatusCode, payload: &Value) -> ClientError {
        let text = |name: &str| payload.get(name).and_then(Value::as_str).map(printable);
        let hint = match status {
            StatusCode::UNAUTHORIZED if payload.get("error") == Some(&Value::from("wrong name or password")) => {
                text("hint")
            }
            StatusCode::UNAUTHORIZED if target.token.is_none() => {
                let config_error =
                    self.config_error.as_ref().map(|why| format!("; the configuration here was not used: {why}"));
                Some(format!(
                    "pass --token, run `knot login NAME`, or pass the --data-dir that contains {ADMIN_TOKEN_FILE}{}",
                    config_error.unwrap_or_default()
                ))
            }
            StatusCode::UNAUTHORIZED => Some(format!(
                "the token is invalid or the session has expired: run `knot login NAME` or `knot logout`; each server has its own admin token, in {ADMIN_TOKEN_FILE} in its data folder"
            )),
            StatusCode::MISDIRECTED_REQUEST => payload.get("urls").and_then(Value::as_array).map(|urls| {
                let urls: Vec<_> = urls.iter().filter_map(Value::as_str).map(printable).collect();
                if urls.is_empty() {
                    return "no live server is known in that zone: see `knot cluster members`".to_owned();
                }
                format!("ask a server inside the zone with --server: {}", urls.join(" "))
            }),
            _ => text("hint"),
        };
        ClientError::Refused {
            status,
            error: text("error").unwrap_or_else(|| format!("{} answered {status}", target.endpoint.url)),
            hint,
        }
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

    #[test]
    fn a_server_is_a_scheme_a_host_and_a_port() {
        let at = |url| Endpoint::parse(url).map(|e| (e.tls, e.host, e.port));
        assert_eq!(at("http://127.0.0.1:3000/").expect("valid"), (false, "127.0.0.1".to_owned(), 3000));
        assert_eq!(at("https://[::1]:3000").expect("valid"), (true, "::1".to_owned(), 3000));
        assert_eq!(at("https://knot1.internal").expect("valid"), (true, "knot1.internal".to_owned(), 443));
        for wrong in [
            "knot1:3000",
            "ftp://x",
            "http://",
            "http://x/api",
            "http://x?y",
            "http://x:99999",
            "http://x:0",
            "http://x:",
            "http://user@x:1",
        ] {
            assert!(at(wrong).is_err(), "{wrong} was taken");
        }
    }
}
