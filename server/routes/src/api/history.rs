//! Document history, paginated or streamed in batches to bound memory and engine time.

use std::ops::Range;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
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

/// Changes per read.
const PART: u32 = 500;
const LIMIT_DEFAULT: u32 = 100;

pub(super) async fn get(api: &Api, id: DocumentId, uri: &Uri) -> Result<Response, ApiError> {
    let HistoryQuery { limit, before, .. } = query::parse(uri)?;
    let limit_max = u32::try_from(LIMIT_MAX).unwrap_or(u32::MAX);
    if limit.is_some_and(|limit| !(1..=limit_max).contains(&limit)) {
        return Err(RequestError::BadQuery(format!("limit must be 1 to {limit_max}")).into());
    }
    api.documents.holdings().ensure_document(&id, false).await?;
    let kept = kept(api, &id).await?;
    if limit.is_some() || before.is_some() {
        return page(api, id, limit.unwrap_or(LIMIT_DEFAULT), before.unwrap_or(kept.end).min(kept.end)).await;
    }
    whole(api, id, kept).await
}

/// The range of untrimmed changes.
async fn kept(api: &Api, id: &DocumentId) -> Result<Range<u32>, ApiError> {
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

async fn page(api: &Api, id: DocumentId, limit: u32, before: u32) -> Result<Response, ApiError> {
    let first = before.saturating_sub(limit);
    let changes = api.handle.history_part(id.clone(), first..before).await??;
    let mut page = HistoryPage::default();
    page.start = kept(api, &id).await?.start;
    page.next = (first > page.start).then_some(first);
    page.data = changes.into_iter().map(|change| recorded(&api.accounts, change)).collect();
    // `json!` sorts the fields, which is the published order of a page.
    Ok(axum::Json(json!(page)).into_response())
}

fn recorded(accounts: &Accounts, change: HistoryEntry) -> RecordedChange {
    let expired = change.is_expiry();
    let HistoryEntry { hash, deps, node, editor, actor, seq, time, kind, bytes, quarantine, dropped } = change;
    let (mut row, editor) = (RecordedChange::default(), editor.filter(|_| !expired));
    row.editor_name = editor.as_ref().map(|editor| accounts.editor_name(editor));
    (row.hash, row.deps, row.node, row.editor, row.actor) = (hash, deps, node, editor, actor);
    (row.seq, row.time, row.kind, row.bytes) = (seq, time, kind.to_owned(), bytes);
    (row.quarantine, row.dropped, row.expired) = (quarantine, dropped, expired);
    row
}

/// Streams all changes. Reads the first batch eagerly, so that an error can set the status.
async fn whole(api: &Api, id: DocumentId, kept: Range<u32>) -> Result<Response, ApiError> {
    let (handle, accounts) = (api.handle.clone(), Arc::clone(&api.accounts));
    let parts = Parts { handle, accounts, id, start: kept.start, left: kept, is_empty: true };
    let (first, parts) = parts.next(b"{\"data\":[".to_vec()).await?;
    let body = if parts.left.is_empty() {
        first.into()
    } else {
        let later = stream::try_unfold(parts, |parts| async move {
            if parts.left.is_empty() {
                return Ok(None);
            }
            // Clients see a truncated response.
            parts.next(Vec::new()).await.map(Some).map_err(|_| std::io::Error::other("the history cannot be read"))
        });
        Body::from_stream(futures_util::StreamExt::chain(stream::iter([Ok(first)]), later))
    };
    let json = HeaderValue::from_static("application/json");
    Ok(([(header::CONTENT_TYPE, json)], body).into_response())
}

struct Parts {
    handle: Handle,
    accounts: Arc<Accounts>,
    id: DocumentId,
    start: u32,
    left: Range<u32>,
    /// No row has been written yet.
    is_empty: bool,
}

impl Parts {
    async fn next(mut self, mut json: Vec<u8>) -> Result<(Bytes, Self), ApiError> {
        let mut end = self.left.start.saturating_add(PART).min(self.left.end);
        let mut changes = self.handle.history_part(self.id.clone(), self.left.start..end).await??;
        let id = self.id.clone();
        let start = self.handle.query(move |engine, _| engine.history_start(&id)).await?;
        if start > self.left.start {
            // Trimming overtook the reader. The response must not have a gap.
            if !self.is_empty {
                return Err(ReadError::NoVersion.into());
            }
            changes.clear();
            (self.start, end) = (start, start);
        }
        for change in changes {
            if !std::mem::replace(&mut self.is_empty, false) {
                json.push(b',');
            }
            // Serializing rows to memory cannot fail.
            let _ = serde_json::to_writer(&mut json, &recorded(&self.accounts, change));
        }
        self.left.start = end;
        if self.left.is_empty() {
            json.extend(format!("],\"start\":{}}}", self.start).bytes());
        }
        Ok((json.into(), self))
    }
}
