//! A minimal HTTP client.
//!
//! The *site* gives access to the machines and the clock of the run, simulated or real.

use std::io;
use std::time::Duration;

use knot_engine::documents::Edit;
use knot_engine::{EditRequest, EtagMatch, Instant, Precondition};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::site::{SharedSite, Stream};
use crate::models::workload;
use crate::scenario::{Operation, Target};

pub(crate) const HTTP_PORT: u16 = 3_000;
/// The admin token of every machine.
pub(crate) const TOKEN: &str = "a-token-of-more-than-thirty-two-characters";
const TIMEOUT: Duration = Duration::from_secs(10);

/// The start of an endless response.
#[derive(Debug)]
pub(crate) struct Heard {
    pub(crate) text: String,
    /// When its last bytes arrived.
    pub(crate) last_at: Instant,
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) etag: Option<String>,
    /// The status line and the headers.
    pub(crate) head: String,
    /// A string if the body is not valid JSON.
    pub(crate) body: Value,
}

impl Answer {
    pub(crate) fn header(&self, wanted: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers.find_map(|(name, value)| name.eq_ignore_ascii_case(wanted).then(|| value.trim()))
    }
}

/// An HTTP request, which a client can send to any machine and more than once.
#[derive(Clone, Debug, Default)]
pub(crate) struct Request {
    method: &'static str,
    pub(crate) path: String,
    /// More header lines, each with its line break.
    headers: String,
    body: String,
    /// Defaults to the admin token.
    token: Option<String>,
}

impl Request {
    pub(crate) fn get(path: &str) -> Self {
        Self::empty("GET", path)
    }

    pub(crate) fn empty(method: &'static str, path: &str) -> Self {
        Self { method, path: path.to_owned(), ..Self::default() }
    }

    pub(crate) fn json(method: &'static str, path: &str, body: &Value) -> Self {
        Self { method, path: path.to_owned(), body: body.to_string(), ..Self::default() }
    }

    /// A request whose body has one value on each line.
    pub(crate) fn json_lines(method: &'static str, path: &str, lines: &[Value]) -> Self {
        Self { body: lines.iter().map(|line| line.to_string() + "\n").collect(), ..Self::empty(method, path) }
    }

    /// Replaces the admin token with this token or session.
    pub(crate) fn by(self, token: &str) -> Self {
        Self { token: Some(token.to_owned()), ..self }
    }

    /// Adds a header.
    pub(crate) fn with(self, header: &str, value: &str) -> Self {
        Self { headers: format!("{}{header}: {value}\r\n", self.headers), ..self }
    }

    pub(crate) fn from_operation(operation: &Operation) -> Self {
        match workload::request(operation) {
            Some(request) => Self::edit(&operation.target, request),
            None => Self::get(&path(&operation.target)),
        }
    }

    /// The HTTP request that makes a server pass this edit to its engine.
    pub(crate) fn edit(target: &Target, request: EditRequest) -> Self {
        let mut path = path(target);
        if request.replicas > 0 {
            path.push_str(&format!("?w={}&timeout={}", request.replicas, request.timeout.as_millis()));
        }

        let Precondition { if_match, if_none_match } = &request.precondition;
        let mut headers = String::new();
        for (name, condition) in [("if-match", if_match), ("if-none-match", if_none_match)] {
            if let Some(etags) = condition {
                headers.push_str(&format!("{name}: {}\r\n", condition_header(etags)));
            }
        }

        let (method, kind, body) = match request.edit {
            Edit::Put(value) => ("PUT", "application/json", value.to_string()),
            Edit::MergePatch(value) => ("PATCH", "application/merge-patch+json", value.to_string()),
            Edit::JsonPatch(value) => ("PATCH", "application/json-patch+json", value.to_string()),
            Edit::Increment { pointer, by } => {
                let body = json!({ "pointer": pointer, "by": by }).to_string();
                ("PATCH", "application/vnd.knot.increment+json", body)
            }
            Edit::Delete => ("DELETE", "application/json", String::new()),
        };
        headers.push_str(&format!("content-type: {kind}\r\n"));
        Self { method, path, headers, body, token: None }
    }

    /// Sends the request on a new connection.
    pub(crate) async fn ask(&self, site: &SharedSite, node: usize) -> io::Result<Answer> {
        let answer = tokio::time::timeout(TIMEOUT, self.exchange(site, node)).await;
        answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Returns the part of an endless response that arrives within `lasting`, or `None` unless its status is 200.
    pub(crate) async fn listen(&self, site: &SharedSite, node: usize, lasting: Duration) -> Option<Heard> {
        let mut reply = Vec::new();
        let mut last_at = site.now();
        let read = async {
            let mut stream = self.send(site, node).await?;
            while stream.read_buf(&mut reply).await? > 0 {
                last_at = site.now();
            }
            io::Result::Ok(())
        };
        // The events before an error count.
        let _ = tokio::time::timeout(lasting, read).await;

        let reply = String::from_utf8_lossy(&reply);
        let (_, body) = reply.strip_prefix("HTTP/1.1 200")?.split_once("\r\n\r\n")?;
        Some(Heard { text: chunks(body).collect(), last_at })
    }

    async fn send(&self, site: &SharedSite, node: usize) -> io::Result<Box<dyn Stream>> {
        let Self { method, path, headers, body, token } = self;
        let token = token.as_deref().unwrap_or(site.token());
        let mut stream = site.connect(node).await?;

        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: knot\r\nauthorization: Bearer {token}\r\nconnection: close\r\n{headers}\
             content-length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(body.as_bytes()).await?;
        Ok(stream)
    }

    async fn exchange(&self, site: &SharedSite, node: usize) -> io::Result<Answer> {
        let mut reply = String::new();
        self.send(site, node).await?.read_to_string(&mut reply).await?;

        let (head, body) = reply.split_once("\r\n\r\n").ok_or(io::ErrorKind::InvalidData)?;
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
        let answer = Answer { status, etag: None, head: head.to_owned(), body: Value::Null };

        let is_chunked =
            answer.header("transfer-encoding").is_some_and(|encoding| encoding.eq_ignore_ascii_case("chunked"));
        let body = if is_chunked { dechunk(body).ok_or(io::ErrorKind::InvalidData)? } else { body.to_owned() };
        let body = serde_json::from_str(&body).unwrap_or(Value::String(body));
        Ok(Answer { etag: answer.header("etag").map(str::to_owned), body, ..answer })
    }
}

/// Joins the chunks of a body. Returns `None` unless the last, empty chunk has arrived.
fn dechunk(body: &str) -> Option<String> {
    chunks(body).any(str::is_empty).then(|| chunks(body).collect())
}

/// The chunks that have arrived whole.
fn chunks(mut body: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let (length, rest) = body.split_once("\r\n")?;
        let (chunk, rest) = rest.split_at_checked(usize::from_str_radix(length, 16).ok()?)?;
        body = rest.strip_prefix("\r\n")?;
        Some(chunk)
    })
}

/// The body of a successful GET.
pub(crate) async fn body(site: &SharedSite, node: usize, path: &str) -> Option<Value> {
    match Request::get(path).ask(site, node).await {
        Ok(Answer { status: 200, body, .. }) => Some(body),
        Ok(_) | Err(_) => None,
    }
}

fn condition_header(states: &EtagMatch) -> String {
    match states {
        EtagMatch::Any => "*".to_owned(),
        EtagMatch::OneOf(etags) => etags.iter().map(|etag| format!("\"{etag}\"")).collect::<Vec<_>>().join(", "),
    }
}

/// The path of a document in the API.
pub(crate) fn path(target: &Target) -> String {
    let Target { zone, collection, key } = target;
    match zone {
        Some(zone) => format!("/api/zones/{zone}/documents/{collection}/{key}"),
        None => format!("/api/documents/{collection}/{key}"),
    }
}

/// The elements of a JSON array. Any other value has none.
pub(crate) fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Whether the status guarantees that nothing was written.
pub(crate) fn is_refusal(status: u16) -> bool {
    const NO_ROOM: u16 = 507;
    (400..500).contains(&status) || status == NO_ROOM
}
