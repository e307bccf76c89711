//! Shows this server's store, and starts its compaction.

use axum::extract::State;
use axum::http::Uri;
use axum::{Extension, Json};
use knot_api::build;
use knot_api::store::{CompactionProgress, StoreStatus};
use knot_domain::accounts::Caller;

use super::cluster::{MANAGE, TAG, VIEW};
use super::error::ApiError;
use super::operation::{Operation, get, post};
use super::query::{self, NoQuery};
use super::state::{Api, Shared};

const NO_STORE: ApiError = ApiError::NotReady("this server's store has no figures");

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/store", TAG, "Get the size and state of this server's store", VIEW, show).gives::<StoreStatus>(),
        post("/api/store/compact", TAG, "Start a compaction of this server's store", MANAGE, compact)
            .gives::<StoreStatus>(),
    ]
}

async fn show(State(api): State<Shared>, uri: Uri) -> Result<Json<StoreStatus>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    status_of(&api).map(Json).ok_or(NO_STORE)
}

/// Responds with the state before the request, so that a client can tell the end of this compaction from earlier ones.
async fn compact(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<StoreStatus>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    let before = status_of(&api).ok_or(NO_STORE)?;
    if !api.handle.with_storage(|storage| storage.request_compaction()).await? {
        return Err(ApiError::NotReady("the data still has an earlier format, and its conversion compacts it"));
    }
    api.accounts.note_about(&by, "store.compact", format!("started a compaction on {}", api.name), []).await;
    Ok(Json(before))
}

/// Describes the store, or returns `None` if it keeps no statistics.
pub(super) fn status_of(api: &Api) -> Option<StoreStatus> {
    let stats = api.handle.store_stats()?;
    let syncs = u32::try_from(stats.syncs.count()).unwrap_or(u32::MAX);
    let progress = |(done_bytes, total_bytes)| build!(CompactionProgress { done_bytes, total_bytes });
    Some(build!(StoreStatus {
        live_bytes: stats.live_bytes,
        garbage_bytes: stats.garbage_bytes,
        segments: stats.segments,
        free_bytes: stats.free_bytes,
        reserve_bytes: stats.reserve_bytes,
        compaction: stats.compacting.map(progress),
        compactions: stats.compactions,
        failed_compactions: stats.failed_compactions,
        compaction_failing: stats.has_last_compaction_failed,
        converting: stats.is_converting,
        failed_conversions: stats.failed_conversions,
        sync_mean_ms: stats.syncs.total.checked_div(syncs).unwrap_or_default().as_secs_f64() * 1_000.0,
        sync_max_ms: stats.syncs.longest.as_secs_f64() * 1_000.0,
    }))
}
