//! HTTP to the runtime's Unix socket or to a Nomad agent, one connection per request. The callers set the timeouts.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{BoxStream, TryStreamExt};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;

use crate::nomad::{Agent, Connection};

const ANSWER_BYTES_MAX: usize = 32 << 20;
/// The newest API version that knot supports.
const VERSION: ApiVersion = ApiVersion(1, 53);

/// The major and minor version of the container API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ApiVersion(u32, u32);

impl ApiVersion {
    fn read(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        Some(Self(major.parse().ok()?, minor.parse().ok()?))
    }

    /// Chooses the version that is closest to [`VERSION`] in the range that the runtime supports.
    pub(super) fn negotiate(newest: &str, oldest: Option<&str>) -> Option<Self> {
        let wanted = Self::read(newest)?.min(VERSION);
        Some(oldest.and_then(Self::read).map_or(wanted, |oldest| oldest.max(wanted)))
    }
}

/// One request.
#[derive(Debug)]
pub(crate) struct Call {
    method: Method,
    /// Path and query, escaped, without the version.
    path: String,
    body: Body,
    /// The value of `X-Registry-Auth`.
    login: Option<String>,
    /// The protocol to switch to.
    upgrade: Option<&'static str>,
}

#[derive(Debug)]
enum Body {
    Empty,
    Json(Value),
    Archive(UnsyncBoxBody<Bytes, io::Error>),
}

impl Call {
    pub(crate) fn get(path: impl Into<String>) -> Self {
        Self { method: Method::GET, path: path.into(), body: Body::Empty, login: None, upgrade: None }
    }

    pub(crate) fn head(path: impl Into<String>) -> Self {
        Self { method: Method::HEAD, ..Self::get(path) }
    }

    /// Sends a tar archive as its pieces arrive.
    pub(crate) fn put_archive(path: impl Into<String>, pieces: BoxStream<'static, io::Result<Bytes>>) -> Self {
        let body = Body::Archive(StreamBody::new(pieces.map_ok(Frame::data)).boxed_unsync());
        Self { method: Method::PUT, body, ..Self::get(path) }
    }

    pub(crate) fn post(path: impl Into<String>) -> Self {
        Self { method: Method::POST, ..Self::get(path) }
    }

    pub(crate) fn put(path: impl Into<String>) -> Self {
        Self { method: Method::PUT, ..Self::get(path) }
    }

    pub(crate) fn delete(path: impl Into<String>) -> Self {
        Self { method: Method::DELETE, ..Self::get(path) }
    }

    pub(crate) fn with_body(self, body: Value) -> Self {
        Self { body: Body::Json(body), ..self }
    }

    pub(super) fn with_login(self, login: Option<String>) -> Self {
        Self { login, ..self }
    }

    /// Asks the runtime to turn the connection into a stream in both directions.
    pub(crate) fn with_upgrade(self, protocol: &'static str) -> Self {
        Self { upgrade: Some(protocol), ..self }
    }
}

/// Why a call has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("socket not found")]
    Absent,
    /// The response was an error or invalid. Holds the HTTP status and the message.
    #[error("{1}")]
    Refused(u16, String),
    #[error("{0}")]
    Unreachable(String),
}

#[derive(Clone, Debug)]
pub(crate) struct Client {
    /// The path of the socket, or the URL of the Nomad agent.
    socket: PathBuf,
    version: Option<ApiVersion>,
    agent: Option<Arc<Agent>>,
}

impl Client {
    pub(super) fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), version: None, agent: None }
    }

    pub(crate) fn from_agent(agent: Arc<Agent>) -> Self {
        Self { socket: agent.url.clone().into(), version: None, agent: Some(agent) }
    }

    pub(super) fn with_version(self, version: ApiVersion) -> Self {
        Self { version: Some(version), ..self }
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Sends a call, and parses the response as JSON.
    pub(crate) async fn read<T: DeserializeOwned>(&self, call: Call) -> Result<T, Failure> {
        let response = self.send(call).await?;
        let status = response.status().as_u16();
        let body = read_body(response).await?;
        serde_json::from_slice(&body).map_err(|error| Failure::Refused(status, format!("invalid response: {error}")))
    }

    /// Sends a call, and discards the body of the response.
    pub(crate) async fn execute(&self, call: Call) -> Result<(), Failure> {
        read_body(self.send(call).await?).await.map(drop)
    }

    /// Returns after the response head. 304 means that the container is already in the requested state.
    pub(crate) async fn send(&self, call: Call) -> Result<Response<Incoming>, Failure> {
        let response = self.exchange(call).await?;
        let status = response.status();
        if status.is_success() || matches!(status, StatusCode::NOT_MODIFIED | StatusCode::SWITCHING_PROTOCOLS) {
            return Ok(response);
        }
        let body = read_body(response).await?;
        Err(Failure::Refused(status.as_u16(), error_message(&body)))
    }

    /// Sends a call on a new connection, and returns the response whatever its status.
    async fn exchange(&self, call: Call) -> Result<Response<Incoming>, Failure> {
        let stream = match &self.agent {
            Some(agent) => (agent.connect)().await,
            None => UnixStream::connect(&self.socket).await.map(|stream| Box::new(stream) as Box<dyn Connection>),
        };
        let stream = stream.map_err(|error| {
            if error.kind() == ErrorKind::NotFound { Failure::Absent } else { Failure::Unreachable(error.to_string()) }
        })?;

        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| connection_failure(&error))?;
        // Connection errors surface through the response. The task ends with an upgrade, or with the response.
        tokio::spawn(connection.with_upgrades());

        let request = self.request(call).map_err(|error| connection_failure(&error))?;
        sender.send_request(request).await.map_err(|error| connection_failure(&error))
    }

    fn request(&self, call: Call) -> Result<Request<UnsyncBoxBody<Bytes, io::Error>>, hyper::http::Error> {
        let Call { method, path, body, login, upgrade } = call;
        let prefix = self.version.map(|ApiVersion(major, minor)| format!("/v{major}.{minor}")).unwrap_or_default();
        let host = self.agent.as_ref().and_then(|agent| agent.url.split('/').nth(2)).unwrap_or("localhost");
        let mut request = Request::builder().method(method).uri(format!("{prefix}{path}")).header("host", host);

        if let Some(token) = self.agent.as_ref().and_then(|agent| agent.token.as_ref()) {
            request = request.header("x-nomad-token", token);
        }
        if upgrade == Some("websocket") {
            request = request.header("sec-websocket-version", "13").header("sec-websocket-key", generate_key());
        }
        if let Some(protocol) = upgrade {
            request = request.header("connection", "Upgrade").header("upgrade", protocol);
        } else if !matches!(body, Body::Archive(_)) {
            // The runtime can respond to an upload before its last byte, and should then go on reading.
            request = request.header("connection", "close");
        }
        if let Some(login) = login {
            request = request.header("x-registry-auth", login);
        }

        let whole = |text: String| Full::<Bytes>::from(text).map_err(io::Error::other).boxed_unsync();
        match body {
            Body::Empty => request.body(whole(String::new())),
            Body::Json(json) => request.header("content-type", "application/json").body(whole(json.to_string())),
            Body::Archive(archive) => request.header("content-type", "application/x-tar").body(archive),
        }
    }
}

async fn read_body(response: Response<Incoming>) -> Result<Bytes, Failure> {
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
    body.map(http_body_util::Collected::to_bytes).map_err(|error| Failure::Unreachable(error.to_string()))
}

/// The failure of a connection, with the chain of its causes and without repetitions.
pub(super) fn connection_failure(error: &dyn std::error::Error) -> Failure {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    Failure::Unreachable(text)
}

/// The message in an error response. Runtimes send JSON, but a proxy may send anything.
fn error_message(body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct ErrorBody {
        message: String,
    }
    let message = serde_json::from_slice(body).map(|ErrorBody { message }| message);
    message.unwrap_or_else(|_| String::from_utf8_lossy(body).into_owned())
}

/// Percent-encodes a query value or path segment.
pub(crate) fn encoded(value: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(value, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiates_the_newest_common_version() {
        for (newest, oldest, spoken) in [
            ("1.41", None, Some(ApiVersion(1, 41))),
            ("1.41", Some("1.24"), Some(ApiVersion(1, 41))),
            ("1.99", Some("1.44"), Some(VERSION)),
            ("1.99", Some("1.60"), Some(ApiVersion(1, 60))),
            ("2.0", Some("1.44"), Some(VERSION)),
            ("latest", None, None),
        ] {
            assert_eq!(ApiVersion::negotiate(newest, oldest), spoken, "{newest} {oldest:?}");
        }
    }

    #[test]
    fn query_values_are_escaped() {
        assert_eq!(encoded(r#"{"a":["é&"]}"#), "%7B%22a%22%3A%5B%22%C3%A9%26%22%5D%7D");
    }
}
