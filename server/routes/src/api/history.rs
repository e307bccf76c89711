//! Document history, paginated or streamed in batches to bound memory and engine time.
//!
//! Changes are addressed by their position in the history, from 0. Trimming drops the oldest ones, and `start` is the
//! position of the first that remains.

use std::ops::Range;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use knot_api::build;
use knot_api::documents::{HistoryPage, HistoryQuery, RecordedChange};
use knot_domain::accounts::Accounts;
use knot_engine::documents::DocumentId;
use knot_engine::{HistoryEntry, ReadError};
use knot_node::handle::Handle;
use serde_json::json;

use super::error::{ApiError, RequestError};
use super::limits::LIMIT_MAX;
use super::query;
use super::state::Api;

/// How many changes a streamed history reads from the engine at once.
const BATCH_CHANGES: u32 = 500;
const LIMIT_DEFAULT: u32 = 100;

/// Responds with one page if the request has `limit` or `before`, and with the whole history otherwise.
pub(super) async fn get(api: &Api, id: DocumentId, uri: &Uri) -> Result<Response, ApiError> {
    let HistoryQuery { limit, before, .. } = query::parse(uri)?;
    let limit_max = u32::try_from(LIMIT_MAX).unwrap_or(u32::MAX);
    if limit.is_some_and(|limit| !(1..=limit_max).contains(&limit)) {
        return Err(RequestError::BadQuery(format!("limit must be 1 to {limit_max}")).into());
    }

    api.documents.holdings().ensure_document(&id, false).await?;
    let kept = kept_range(api, &id).await?;
    if limit.is_some() || before.is_some() {
        return page(api, id, limit.unwrap_or(LIMIT_DEFAULT), before.unwrap_or(kept.end).min(kept.end)).await;
    }
    stream_all(api, id, kept).await
}

/// The range of untrimmed changes.
async fn kept_range(api: &Api, id: &DocumentId) -> Result<Range<u32>, ApiError> {
    let look_up = || {
        let id = id.clone();
        api.handle.query(move |engine, _| Some(engine.history_start(&id)..engine.summary(&id)?.changes))
    };
    if let Some(kept) = look_up().await? {
        return Ok(kept);
    }

    // The index hides damaged documents. A read distinguishes them from missing ones.
    match api.handle.read(id.clone(), false).await? {
        // The document has arrived in the meantime.
        Ok(_) | Err(ReadError::Gone { .. }) => Ok(look_up().await?.ok_or(ReadError::NotFound)?),
        Err(error) => Err(error.into()),
    }
}

/// Responds with the last `limit` changes below the position `before`.
async fn page(api: &Api, id: DocumentId, limit: u32, before: u32) -> Result<Response, ApiError> {
    let first = before.saturating_sub(limit);
    let changes = api.handle.history_part(id.clone(), first..before).await??;

    let mut page = HistoryPage::default();
    page.start = kept_range(api, &id).await?.start;
    page.next = (first > page.start).then_some(first);
    page.data = changes.into_iter().map(|change| describe_change(&api.accounts, change)).collect();
    // `json!` sorts the fields, which is the published order of a page.
    Ok(axum::Json(json!(page)).into_response())
}

fn describe_change(accounts: &Accounts, change: HistoryEntry) -> RecordedChange {
    let expired = change.is_expiry();
    let HistoryEntry { hash, deps, node, editor, actor, seq, time, kind, bytes, quarantine, dropped } = change;
    let editor = if expired { None } else { editor };
    build!(RecordedChange {
        editor_name: editor.as_ref().map(|editor| accounts.editor_name(editor)),
        hash,
        deps,
        node,
        editor,
        actor,
        seq,
        time,
        kind: kind.to_owned(),
        bytes,
        quarantine,
        dropped,
        expired
    })
}

/// Streams all changes. Reads the first batch eagerly, so that an error can set the status.
async fn stream_all(api: &Api, id: DocumentId, kept: Range<u32>) -> Result<Response, ApiError> {
    let history = HistoryStream {
        handle: api.handle.clone(),
        accounts: Arc::clone(&api.accounts),
        id,
        start: kept.start,
        remaining: kept,
        has_rows: false,
    };
    let (first, history) = history.next(b"{\"data\":[".to_vec()).await?;

    let body = if history.remaining.is_empty() {
        first.into()
    } else {
        let later = stream::try_unfold(history, |history| async move {
            if history.remaining.is_empty() {
                return Ok(None);
            }
            // The status has been sent, so an error can only truncate the response.
            history.next(Vec::new()).await.map(Some).map_err(|_| std::io::Error::other("the history cannot be read"))
        });
        Body::from_stream(futures_util::StreamExt::chain(stream::iter([Ok(first)]), later))
    };
    let json = HeaderValue::from_static("application/json");
    Ok(([(header::CONTENT_TYPE, json)], body).into_response())
}

/// Writes a whole history as JSON, one batch at a time.
struct HistoryStream {
    handle: Handle,
    accounts: Arc<Accounts>,
    id: DocumentId,
    /// The position of the first change in the response.
    start: u32,
    /// The positions that have not been written yet.
    remaining: Range<u32>,
    /// Whether any change has been written.
    has_rows: bool,
}

impl HistoryStream {
    /// Appends the next batch to `json`, and closes the object after the last one.
    async fn next(mut self, mut json: Vec<u8>) -> Result<(Bytes, Self), ApiError> {
        let mut end = self.remaining.start.saturating_add(BATCH_CHANGES).min(self.remaining.end);
        let mut changes = self.handle.history_part(self.id.clone(), self.remaining.start..end).await??;

        let id = self.id.clone();
        let start = self.handle.query(move |engine, _| engine.history_start(&id)).await?;
        if start > self.remaining.start {
            // Trimming overtook the reader. The response may start later, but must not have a gap.
            if self.has_rows {
                return Err(ReadError::NoVersion.into());
            }
            changes.clear();
            self.start = start;
            end = start;
        }

        for change in changes {
            if self.has_rows {
                json.push(b',');
            }
            self.has_rows = true;
            // Serializing rows to memory cannot fail.
            let _ = serde_json::to_writer(&mut json, &describe_change(&self.accounts, change));
        }

        self.remaining.start = end;
        if self.remaining.is_empty() {
            json.extend(format!("],\"start\":{}}}", self.start).bytes());
        }
        Ok((json.into(), self))
    }
}
