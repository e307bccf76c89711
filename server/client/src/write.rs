//! A write of one document, with its options.

use std::hash::{BuildHasher, RandomState};
use std::pin::Pin;
use std::time::Duration;

use hyper::StatusCode;
use knot_api::documents::{BASE_HEADER, EditQuery, NO_BASE, WriteResult};

use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// A write that has not been sent yet. Add options, then await it.
#[derive(Debug)]
#[must_use = "a write is sent only when it is awaited"]
pub struct Write {
    client: Client,
    request: Result<ApiRequest, Error>,
    query: EditQuery,
    retries: usize,
}

/// A write that is durable on the server that took it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The document's state after the write.
    pub etag: String,
    /// The document was missing or deleted.
    pub created: bool,
    /// False if the write had no effect.
    pub changed: bool,
    /// The number of other servers known to hold the write durably.
    pub held_by: usize,
    /// False if [`Write::replicas`] timed out. The write still replicates when the other servers are reachable.
    pub replicated: bool,
    /// For an increment, the counter's value on that server right after it. Releases before 0.1.2 do not send it.
    pub total: Option<i64>,
    /// After [`Write::base`], it names that version with this write alone. Pass it as the base of a further edit of your
    /// copy.
    pub base: Option<String>,
}

impl Write {
    /// Says that you have edited the version with this etag. The write changes only what differs from that version, and
    /// merges with all writes since. Servers of release 0.1.2 and earlier refuse it.
    pub fn base(mut self, etag: &str) -> Self {
        self.query.require_base = true;
        self.header(BASE_HEADER, etag)
    }

    /// Like [`Write::base`], if you had no such document. It merges with one that was created meanwhile.
    pub fn base_absent(self) -> Self {
        self.base(NO_BASE)
    }

    /// Writes only if the document has this etag. Each server checks that by itself, so two servers may both accept a
    /// write; their edits then merge.
    pub fn if_match(self, etag: &str) -> Self {
        self.header("if-match", &format!("\"{}\"", etag.trim_matches('"')))
    }

    /// Writes only if the document exists.
    pub fn if_exists(self) -> Self {
        self.header("if-match", "*")
    }

    /// Writes only if the document is missing or deleted.
    pub fn if_absent(self) -> Self {
        self.header("if-none-match", "*")
    }

    /// Also waits until `count` other servers hold the write, for up to `timeout`, which must not exceed 60 s. Check
    /// [`Written::replicated`].
    pub fn replicas(mut self, count: usize, timeout: Duration) -> Self {
        self.query.w = Some(count);
        self.query.timeout = Some(timeout.as_millis().try_into().unwrap_or(u64::MAX));
        self
    }

    /// Deletes the document after `ttl`, which must be at least 1 s. To renew it, write it again with a `ttl`, even with
    /// the same value. It does not apply to a delete. Servers of release 4847fd2 and earlier refuse the write.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.query.ttl = Some(format_ttl(ttl));
        self
    }

    /// Like [`Write::ttl`], but only if the write creates the document. An existing one keeps its deadline.
    pub fn initial_ttl(mut self, ttl: Duration) -> Self {
        self.query.initial_ttl = Some(format_ttl(ttl));
        self
    }

    /// Lets a merge or an increment create a deleted or expired document again.
    pub fn recreate(mut self) -> Self {
        self.query.recreate = true;
        self
    }

    /// Names this write, so that repeating it counts once. Use 1 to 255 visible ASCII characters, such as a UUID.
    /// Servers of release 0.1.2 and earlier ignore the key of a delete.
    pub fn idempotency_key(self, key: &str) -> Self {
        self.header(IDEMPOTENCY_KEY, key)
    }

    /// Repeats the write up to `retries` times while its outcome is unknown, each time beginning with the next server.
    /// All attempts have one idempotency key, which is random unless you set it. A delete is repeated only if it has a
    /// [base](Write::base). Servers of release 4847fd2 and earlier ignore the key, and may apply the write twice.
    pub fn retries(self, retries: usize) -> Self {
        Self { retries, ..self }
    }

    pub(crate) fn new(client: Client, request: Result<ApiRequest, Error>) -> Self {
        Self { client, request, query: EditQuery::default(), retries: 0 }
    }

    fn header(self, name: &'static str, value: &str) -> Self {
        Self { request: self.request.and_then(|request| request.header(name, value)), ..self }
    }

    async fn send(self) -> Result<Written, Error> {
        let request = self.request?.query(&self.query)?;
        let mut request = request.waiting(Duration::from_millis(self.query.timeout.unwrap_or(0)));

        // An earlier release ignores the key of a delete, which could then hit a newer document. It refuses a base.
        let mut retries = if request.is_delete() && !self.query.require_base { 0 } else { self.retries };
        if retries > 0 && !request.has_header(IDEMPOTENCY_KEY) {
            request = request.header(IDEMPOTENCY_KEY, &random_key())?;
        }

        let mut unknown = None;
        let response = loop {
            match self.client.call_with_head(&request).await {
                Ok(response) => break response,
                Err(error @ Error::OutcomeUnknown(_)) if retries > 0 => {
                    unknown = Some(error);
                    retries -= 1;
                    self.client.pass_over_server();
                }
                // A refusal does not undo an earlier attempt.
                Err(error) => return Err(unknown.unwrap_or(error)),
            }
        };

        let replicated = response.status() != StatusCode::ACCEPTED;
        let WriteResult { etag, created, changed, held_by, total, base, .. } = response.into_body();
        Ok(Written { etag, created, changed, held_by, replicated, total, base })
    }
}

impl IntoFuture for Write {
    type Output = Result<Written, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

fn format_ttl(ttl: Duration) -> String {
    match ttl.subsec_millis() {
        0 => format!("{}s", ttl.as_secs()),
        _ => format!("{}ms", ttl.as_millis()),
    }
}

/// Returns a new idempotency key. Each `RandomState` has a key of its own, from 128 random bits of the operating
/// system.
fn random_key() -> String {
    let state = RandomState::new();
    format!("{:016x}{:016x}", state.hash_one(0), state.hash_one(1))
}
