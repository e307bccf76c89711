//! Lists a collection in key order.
//!
//! A page has the form of [`DocumentPage`](knot_api::documents::DocumentPage), but is
//! streamed: a request buffers only [`CHUNK_BYTES`] plus the documents being read.
//!
//! Stored values are copied into the page as they are. The engine reads the documents that have none.

use std::collections::{BTreeSet, VecDeque};
use std::io::Write as _;
use std::mem;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderValue, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use knot_api::documents::ListQuery;
use knot_engine::documents::DocumentId;
use knot_engine::{Etag, ReadError, Summary, Wall};
use knot_node::handle::{DocumentJson, Handle, Stopped};
use serde::Serialize;
use tokio::task::JoinSet;

use super::documents::ensure_held;
use super::error::{ApiError, RequestError};
use super::limits::LIMIT_MAX;
use super::state::Shared;
use super::{path, query, timestamp};

pub(super) const LIMIT_DEFAULT: usize = 100;
/// Damaged entries scanned per page.
const DAMAGED_MAX: usize = 1_000;
/// Soft limit: the last document may exceed it.
const PAGE_BYTES_MAX: usize = 4 << 20;
const CHUNK_BYTES: usize = 64 << 10;
/// Initial read concurrency.
const READS_FIRST: usize = 4;
const READS_MAX: usize = 16;
/// Target size of a batch of reads, estimated from the previous batch.
const READS_BYTES: usize = 256 << 10;

pub(super) async fn list(State(api): State<Shared>, uri: Uri) -> Result<Response, ApiError> {
    let (scope, collection) = path::collection(uri.path())?;
    ensure_held(&api, &scope).await?;
    api.leaf_role.ensure_fetched(&scope, &collection, false).await?;
    let ListQuery { prefix, after, limit, values, .. } = query::parse(&uri)?;
    let limit = limit.unwrap_or(LIMIT_DEFAULT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(RequestError::BadQuery(format!("limit must be 1 to {LIMIT_MAX}")).into());
    }
    // Fetch one extra to detect a next page.
    let (mut found, damaged) = api
        .handle
        .query(move |engine, _| {
            let damaged = engine.damaged(0, DAMAGED_MAX).into_iter().filter_map(|entry| entry.document);
            let damaged: BTreeSet<String> = damaged
                .filter(|id| *id.scope() == scope && id.collection() == collection && engine.summary(id).is_none())
                .map(|id| id.key().to_owned())
                .filter(|key| key.starts_with(&prefix) && Some(key) > after.as_ref())
                .collect();
            (engine.list(&scope, &collection, &prefix, after.as_deref(), limit + 1), damaged)
        })
        .await?;
    let has_more = found.len() > limit;
    found.truncate(limit);
    let mut page = Page {
        handle: api.handle.clone(),
        with_values: values.unwrap_or(true),
        left: found.into(),
        stored: VecDeque::new(),
        has_more,
        damaged,
        reads: READS_FIRST,
        json: b"{\"data\":[".to_vec(),
        bytes: 0,
        is_empty: true,
        last: None,
        is_done: false,
    };
    // An error in the first chunk can still set the status.
    page.advance().await?;
    Ok(json_response(if page.is_done { page.json.into() } else { page.into_body() }))
}

pub(super) fn json_response(body: Body) -> Response {
    ([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response()
}

/// Streams `before`, comma-separated rows, then `after`. Single-chunk responses have a length, for clients without
/// chunked encoding.
pub(super) fn rows<T: Serialize>(
    before: String,
    rows: impl Iterator<Item = T> + Send + 'static,
    after: String,
) -> Response {
    let mut rows = rows.enumerate().fuse();
    let (mut json, mut after) = (before.into_bytes(), Some(after));
    let mut chunks = std::iter::from_fn(move || {
        while json.len() < CHUNK_BYTES
            && let Some((index, row)) = rows.next()
        {
            if index > 0 {
                json.push(b',');
            }
            // Serializing rows to memory cannot fail.
            let _ = serde_json::to_writer(&mut json, &row);
        }
        if json.len() < CHUNK_BYTES {
            json.extend(after.take().unwrap_or_default().into_bytes());
        }
        let chunk = Bytes::from(mem::take(&mut json));
        (!chunk.is_empty()).then_some(chunk)
    })
    .fuse();
    let (first, second) = (chunks.next().unwrap_or_default(), chunks.next());
    let body = match second {
        None => first.into(),
        Some(second) => {
            let chunks = [first, second].into_iter().chain(chunks);
            Body::from_stream(stream::iter(chunks.map(Ok::<_, std::convert::Infallible>)))
        }
    };
    json_response(body)
}

struct Page {
    handle: Handle,
    with_values: bool,
    left: VecDeque<Summary>,
    /// The stored values of the first of `left`.
    stored: VecDeque<Option<DocumentJson>>,
    has_more: bool,
    damaged: BTreeSet<String>,
    /// Current read concurrency.
    reads: usize,
    json: Vec<u8>,
    bytes: usize,
    is_empty: bool,
    /// Cursor for the next page.
    last: Option<DocumentId>,
    is_done: bool,
}

impl Page {
    fn into_body(self) -> Body {
        Body::from_stream(stream::unfold(self, |mut page| async move {
            if page.json.is_empty() && !page.is_done {
                // Only fails on an empty page.
                page.advance().await.ok()?;
            }
            let chunk = Bytes::from(mem::take(&mut page.json));
            (!chunk.is_empty()).then_some((Ok::<_, std::convert::Infallible>(chunk), page))
        }))
    }

    /// Writes the next chunk. A failed read ends the page early.
    async fn advance(&mut self) -> Result<(), ApiError> {
        while self.json.len() < CHUNK_BYTES && !self.left.is_empty() && self.bytes < PAGE_BYTES_MAX {
            match self.add_some().await {
                Ok(()) => {}
                Err(error) if self.last.is_none() => return Err(error),
                Err(_) => break,
            }
        }
        if self.json.len() < CHUNK_BYTES || self.left.is_empty() || self.bytes >= PAGE_BYTES_MAX {
            let next = self.last.as_ref().filter(|_| self.has_more || !self.left.is_empty()).map(DocumentId::key);
            self.json.extend_from_slice(b"],\"next\":");
            write(&mut self.json, &next)?;
            self.damaged.retain(|key| next.is_none_or(|last| key.as_str() <= last));
            if !self.damaged.is_empty() {
                self.json.extend_from_slice(b",\"damaged\":");
                write(&mut self.json, &self.damaged)?;
            }
            self.json.push(b'}');
            self.is_done = true;
        }
        Ok(())
    }

    async fn add_some(&mut self) -> Result<(), ApiError> {
        if !self.with_values {
            let Some(&Summary { etag, modified, .. }) = self.left.front() else { return Ok(()) };
            self.add(etag, modified, None);
            return Ok(());
        }
        if self.stored.is_empty() {
            let _permit = self.handle.value_permit().await?;
            self.stored = self.handle.stored_json(self.left.iter().map(summary_id)).await?;
        }
        match self.stored.front_mut().and_then(Option::take) {
            Some(document) => self.add(document.etag, document.modified, Some(&document.json)),
            None => self.add_unstored().await?,
        }
        Ok(())
    }

    /// Reads the next documents that have no stored value.
    async fn add_unstored(&mut self) -> Result<(), ApiError> {
        let before = self.bytes;
        let count = self.stored.iter().take(self.reads).take_while(|stored| stored.is_none()).count();
        let ids: Vec<DocumentId> = self.left.iter().take(count).map(|summary| summary.id.clone()).collect();
        for answer in read(&self.handle, ids).await {
            match answer? {
                Ok(document) => self.add(document.etag, document.modified, Some(&document.json)),
                Err(ReadError::NotFound | ReadError::Gone { .. }) => self.pass(),
                Err(ReadError::Unreadable) => {
                    self.pass();
                    self.damaged.extend(self.last.as_ref().map(|id| id.key().to_owned()));
                }
                Err(error) => return Err(error.into()),
            }
            if self.bytes >= PAGE_BYTES_MAX {
                return Ok(());
            }
        }
        let bytes_each = (self.bytes - before) / count.max(1);
        self.reads = (READS_BYTES / bytes_each.max(1)).clamp(1, READS_MAX);
        Ok(())
    }

    /// Writes the entry of the first document.
    fn add(&mut self, etag: Etag, modified: Wall, value: Option<&[u8]>) {
        self.pass();
        let Some(id) = &self.last else { return };
        if !mem::replace(&mut self.is_empty, false) {
            self.json.push(b',');
        }
        let start = self.json.len();
        write_entry(&mut self.json, id.key(), etag, modified, value);
        self.bytes += self.json.len() - start;
    }

    /// Moves the cursor past the first document.
    fn pass(&mut self) {
        self.last = self.left.pop_front().map(|summary| summary.id);
        self.stored.pop_front();
    }
}

/// A closure in its place would keep the future that holds it from being `Send`.
pub(super) fn summary_id(summary: &Summary) -> &DocumentId {
    &summary.id
}

/// Reads concurrently, preserving order.
async fn read(handle: &Handle, ids: Vec<DocumentId>) -> Vec<Result<Result<DocumentJson, ReadError>, Stopped>> {
    let mut reads = JoinSet::new();
    for (index, id) in ids.into_iter().enumerate() {
        let handle = handle.clone();
        reads.spawn(async move { (index, read_one(&handle, id).await) });
    }
    let mut answers = reads.join_all().await;
    answers.sort_unstable_by_key(|(index, _)| *index);
    answers.into_iter().map(|(_, answer)| answer).collect()
}

async fn read_one(handle: &Handle, id: DocumentId) -> Result<Result<DocumentJson, ReadError>, Stopped> {
    let _permit = handle.value_permit().await?;
    handle.read_json(id).await
}

/// Writes a [`ListedDocument`](knot_api::documents::ListedDocument) without parsing its value.
fn write_entry(json: &mut Vec<u8>, key: &str, etag: Etag, modified: Wall, value: Option<&[u8]>) {
    json.extend_from_slice(b"{\"key\":");
    // Writing to memory cannot fail.
    let _ = serde_json::to_writer(&mut *json, key);
    let _ = write!(json, r#","etag":"{etag}","modified":"{}""#, timestamp::rfc3339(modified));
    end_object(json, value);
}

/// Ends an open JSON object that has fields, with `value` as its last one.
pub(super) fn end_object(json: &mut Vec<u8>, value: Option<&[u8]>) {
    if let Some(value) = value {
        json.extend_from_slice(b",\"value\":");
        json.extend_from_slice(value);
    }
    json.push(b'}');
}

fn write(json: &mut Vec<u8>, value: &impl Serialize) -> Result<(), ApiError> {
    serde_json::to_writer(json, value).map_err(|_| ReadError::Unreadable.into())
}

#[cfg(test)]
mod tests {
    use knot_api::documents::ListedDocument;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_entry_has_the_bytes_of_its_declared_type() {
        let (key, etag, modified) = ("a \"b\" \\ é", Etag([7; 16]), Wall(1_795_253_400_123));
        for value in [None, Some(json!({"a": [1.5, "\n"]}))] {
            let mut written = Vec::new();
            let text = value.as_ref().map(ToString::to_string);
            write_entry(&mut written, key, etag, modified, text.as_deref().map(str::as_bytes));
            let typed = ListedDocument::new(key.to_owned(), etag.to_string(), timestamp::rfc3339(modified), value);
            assert_eq!(written, serde_json::to_vec(&typed).unwrap());
        }
    }
}
