//! HTTP over the runtime's Unix socket, one connection per request.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;

use super::CALL_TIMEOUT;

const ANSWER_BYTES_MAX: usize = 32 << 20;
/// The newest API version that knot supports.
const VERSION: ApiVersion = ApiVersion(1, 53);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ApiVersion(u32, u32);

impl ApiVersion {
    fn read(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        Some(Self(major.parse().ok()?, minor.parse().ok()?))
    }

    pub(super) fn negotiate(newest: &str, oldest: Option<&str>) -> Option<Self> {
        let wanted = Self::read(newest)?.min(VERSION);
        Some(oldest.and_then(Self::read).map_or(wanted, |oldest| oldest.max(wanted)))
    }
}

#[derive(Debug)]
pub(super) struct Call {
    method: Method,
    /// Path and query, escaped, without the version.
    path: String,
    body: Option<Value>,
    /// The value of `X-Registry-Auth`.
    login: Option<String>,
}

impl Call {
    pub(super) fn get(path: impl Into<String>) -> Self {
        Self { method: Method::GET, path: path.into(), body: None, login: None }
    }

    pub(super) fn post(path: impl Into<String>) -> Self {
        Self { method: Method::POST, ..Self::get(path) }
    }

    pub(super) fn delete(path: impl Into<String>) -> Self {
        Self { method: Method::DELETE, ..Self::get(path) }
    }

    pub(super) fn with_body(self, body: Value) -> Self {
        Self { body: Some(body), ..self }
    }

    pub(super) fn with_login(self, login: Option<String>) -> Self {
        Self { login, ..self }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("socket not found")]
    Absent,
    #[error("{1}")]
    Refused(u16, String),
    #[error("{0}")]
    Unreachable(String),
}

#[derive(Clone, Debug)]
pub(super) struct Client {
    socket: PathBuf,
    version: Option<ApiVersion>,
}

impl Client {
    pub(super) fn new(socket: &Path) -> Self {
        Self { socket: socket.to_owned(), version: None }
    }

    pub(super) fn with_version(self, version: ApiVersion) -> Self {
        Self { version: Some(version), ..self }
    }

    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    /// A `bollard` client of the same socket and API version.
    pub(super) fn for_streams(&self) -> Result<bollard::Docker, Failure> {
        let socket = self.socket.to_string_lossy();
        let docker = bollard::Docker::connect_with_unix(&socket, CALL_TIMEOUT.as_secs(), bollard::API_DEFAULT_VERSION);
        let prefix = self.prefix();
        // bollard leaves the version out of its paths, which would select the runtime's newest API.
        Ok(docker.map_err(|error| unreachable(&error))?.with_request_modifier(move |mut request| {
            if let Some(uri) = with_prefix(request.uri(), &prefix) {
                *request.uri_mut() = uri;
            }
            request
        }))
    }

    pub(super) async fn read<T: DeserializeOwned>(&self, call: Call) -> Result<T, Failure> {
        let response = self.send(call).await?;
        let status = response.status().as_u16();
        let body = read_body(response).await?;
        serde_json::from_slice(&body).map_err(|error| Failure::Refused(status, format!("invalid response: {error}")))
    }

    pub(super) async fn execute(&self, call: Call) -> Result<(), Failure> {
        read_body(self.send(call).await?).await.map(drop)
    }

    /// Returns after the response head. 304 means that the container is already in the requested state.
    pub(super) async fn send(&self, call: Call) -> Result<Response<Incoming>, Failure> {
        let response = self.exchange(call).await?;
        let status = response.status();
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            return Ok(response);
        }
        let body = read_body(response).await?;
        Err(Failure::Refused(status.as_u16(), complaint(&body)))
    }

    async fn exchange(&self, call: Call) -> Result<Response<Incoming>, Failure> {
        let stream = UnixStream::connect(&self.socket).await.map_err(|error| {
            if error.kind() == ErrorKind::NotFound { Failure::Absent } else { Failure::Unreachable(error.to_string()) }
        })?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|error| unreachable(&error))?;
        // Connection errors surface through the response.
        tokio::spawn(connection);
        let request = self.request(call).map_err(|error| unreachable(&error))?;
        sender.send_request(request).await.map_err(|error| unreachable(&error))
    }

    fn prefix(&self) -> String {
        self.version.map(|ApiVersion(major, minor)| format!("/v{major}.{minor}")).unwrap_or_default()
    }

    fn request(&self, call: Call) -> Result<Request<Full<Bytes>>, hyper::http::Error> {
        let Call { method, path, body, login } = call;
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.prefix()));
        request = request.header("host", "localhost").header("connection", "close");
        if let Some(login) = login {
            request = request.header("x-registry-auth", login);
        }
        match body {
            Some(body) => request.header("content-type", "application/json").body(Full::from(body.to_string())),
            None => request.body(Full::default()),
        }
    }
}

/// `None` if the path already names a version.
fn with_prefix(uri: &Uri, prefix: &str) -> Option<Uri> {
    let path = uri.path_and_query().filter(|path| !path.as_str().starts_with("/v1."))?;
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("{prefix}{path}").parse().ok()?);
    Uri::from_parts(parts).ok()
}

async fn read_body(response: Response<Incoming>) -> Result<Bytes, Failure> {
    let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await;
    body.map(http_body_util::Collected::to_bytes).map_err(|error| Failure::Unreachable(error.to_string()))
}

pub(super) fn unreachable(error: &dyn std::error::Error) -> Failure {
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

/// Runtimes send JSON, but a proxy may send anything.
fn complaint(body: &[u8]) -> String {
    #[derive(Deserialize)]
    struct Complaint {
        message: String,
    }
    let message = serde_json::from_slice(body).map(|Complaint { message }| message);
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
    fn streams_name_the_version_once() {
        let prefixed = |uri: &str| with_prefix(&uri.parse().unwrap(), "/v1.41").map(|uri| uri.to_string());
        assert_eq!(prefixed("unix://0a/exec/1/resize?h=2").as_deref(), Some("unix://0a/v1.41/exec/1/resize?h=2"));
        assert_eq!(prefixed("unix://0a/v1.53/exec/1/json"), None);
    }

    #[test]
    fn query_values_are_escaped() {
        assert_eq!(encoded(r#"{"a":["é&"]}"#), "%7B%22a%22%3A%5B%22%C3%A9%26%22%5D%7D");
    }
}
