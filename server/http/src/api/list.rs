//! Lists a collection in key order.
//!
//! A page has the form of [`DocumentPage`](knot_api::documents::DocumentPage), but is
//! streamed: a request buffers only [`CHUNK_BYTES`] plus the documents being read.

use std::collections::{BTreeSet, VecDeque};
use std::mem;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderValue, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use knot_api::documents::{ListQuery, ListedDocument};
use knot_engine::documents::DocumentId;
use knot_engine::{ReadError, Summary};
use knot_node::handle::Handle;
use serde::Serialize;
use serde_json::Value;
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
/// Fits an entry with a short key and a small value, so that its buffer need not grow.
const ENTRY_BYTES: usize = 256;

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
    let body = if page.is_done { page.json.into() } else { page.into_body() };
    let json = HeaderValue::from_static("application/json");
    Ok(([(header::CONTENT_TYPE, json)], body).into_response())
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
    let json = HeaderValue::from_static("application/json");
    ([(header::CONTENT_TYPE, json)], body).into_response()
}

struct Page {
    handle: Handle,
    with_values: bool,
    left: VecDeque<Summary>,
    has_more: bool,
    damaged: BTreeSet<String>,
    /// Current read concurrency.
    reads: usize,
    json: Vec<u8>,
    bytes: usize,
    is_empty: bool,
    /// Cursor for the next page.
    last: Option<String>,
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
            let next = self.last.take().filter(|_| self.has_more || !self.left.is_empty());
            self.json.extend_from_slice(b"],\"next\":");
            write(&mut self.json, &next)?;
            self.damaged.retain(|key| next.as_ref().is_none_or(|last| key <= last));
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
            let Some(summary) = self.left.front() else { return Ok(()) };
            let entry = entry(summary, None)?;
            self.add(Some(entry));
            return Ok(());
        }
        let before = self.bytes;
        let ids: Vec<DocumentId> = self.left.iter().take(self.reads).map(|summary| summary.id.clone()).collect();
        let count = ids.len();
        for answer in read(&self.handle, ids).await {
            if answer == Err(ReadError::Unreadable.into()) {
                self.add(None);
                self.damaged.extend(self.last.clone());
                continue;
            }
            self.add(answer?);
            if self.bytes >= PAGE_BYTES_MAX {
                return Ok(());
            }
        }
        let bytes_each = (self.bytes - before) / count.max(1);
        self.reads = (READS_BYTES / bytes_each.max(1)).clamp(1, READS_MAX);
        Ok(())
    }

    /// `None` skips the document.
    fn add(&mut self, entry: Option<Vec<u8>>) {
        self.last = self.left.pop_front().map(|summary| summary.id.key().to_owned());
        let Some(entry) = entry else { return };
        if !mem::replace(&mut self.is_empty, false) {
            self.json.push(b',');
        }
        self.bytes += entry.len();
        self.json.extend_from_slice(&entry);
    }
}

/// Reads concurrently, preserving order. Deleted documents yield `None`.
async fn read(handle: &Handle, ids: Vec<DocumentId>) -> Vec<Result<Option<Vec<u8>>, ApiError>> {
    let mut reads = JoinSet::new();
    for (index, id) in ids.into_iter().enumerate() {
        let handle = handle.clone();
        reads.spawn(async move { (index, read_one(&handle, id).await) });
    }
    let mut answers = reads.join_all().await;
    answers.sort_unstable_by_key(|(index, _)| *index);
    answers.into_iter().map(|(_, answer)| answer).collect()
}

async fn read_one(handle: &Handle, id: DocumentId) -> Result<Option<Vec<u8>>, ApiError> {
    let _permit = handle.value_permit().await?;
    match handle.read(id, false).await? {
        Ok(view) => entry(&view.summary, Some(view.value)).map(Some),
        Err(ReadError::NotFound | ReadError::Gone { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn entry(summary: &Summary, value: Option<Value>) -> Result<Vec<u8>, ApiError> {
    let (key, modified) = (summary.id.key().to_owned(), timestamp::rfc3339(summary.modified));
    let mut json = Vec::with_capacity(ENTRY_BYTES);
    write(&mut json, &ListedDocument::new(key, summary.etag.to_string(), modified, value))?;
    Ok(json)
}

fn write(json: &mut Vec<u8>, value: &impl Serialize) -> Result<(), ApiError> {
    serde_json::to_writer(json, value).map_err(|_| ReadError::Unreadable.into())
}
