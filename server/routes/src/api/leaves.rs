//! `/api/leaves` on a cluster server, and `/api/leaf` on a leaf.
//!
//! A *refused change* is a write of a leaf that the cluster did not accept. The leaf lists it until its user applies or
//! dismisses it.
//!
//! The *hub* is the part of a cluster server that serves leaves, and the *uplink* is a leaf's connection to it.

mod refused;

use std::io;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use knot_api::leaves::{LeafList, LeafProblem, LeafStatus, RefusedPage, RefusedQuery};
use knot_api::recovery::{ResolvedEntries, ResolvedEntry};
use knot_api::{Success, build};
use knot_domain::accounts::{Caller, Permission, Refusal};
use knot_domain::leaves::{Leaf, RefusedChange, Selection, Status, Uplink};
use knot_engine::Wall;
use knot_formats::timestamp::rfc3339;
use knot_node::websocket;
use serde_json::json;

pub use self::refused::{apply_refused, resolve_all_refused};
use self::refused::{delete_all, post_apply, post_apply_all};
use super::error::ApiError;
use super::operation::{Needs, Operation, delete, get, post};
use super::state::{Api, Shared};
use super::users::SUCCESS;
use super::{guard, query};
use crate::leaf_role::LeafRole;

/// Any of these permissions shows the leaves of all users.
pub const SEES_ALL: &[Permission] = &[Permission::ClusterInfo, Permission::ManageCluster, Permission::ManageUsers];
/// The refused changes on one page. Each can hold a whole document.
const REFUSED_PAGE: usize = 50;
const JSON_LINES: &str = "application/x-ndjson";

pub(super) fn operations() -> Vec<Operation> {
    const TAG: &str = "Leaves";
    const LOGIN: Needs = Needs::Login;
    vec![
        get("/api/leaves", TAG, "List the leaves that you may see", LOGIN, list).gives::<LeafList<Leaf>>(),
        delete("/api/leaves/{leaf_id}", TAG, "Disconnect a leaf and revoke its token", LOGIN, revoke)
            .gives::<Success>(),
        get("/api/leaf", TAG, "Get this leaf's status", LOGIN, status).gives::<LeafStatus>(),
        post("/api/leaf/retry", TAG, "Reconnect this leaf now", LOGIN, retry).gives::<Success>(),
        post("/api/leaf/disconnect", TAG, "Sign this leaf out and remove cluster data", LOGIN, disconnect)
            .gives::<Success>(),
        get("/api/leaf/refused", TAG, "List refused changes", LOGIN, refused)
            .query::<RefusedQuery>()
            .gives::<RefusedPage<RefusedChange>>(),
        get("/api/leaf/refused.jsonl", TAG, "Export all refused changes", LOGIN, export).gives_as::<String>(JSON_LINES),
        delete("/api/leaf/refused/{number}", TAG, "Dismiss a refused change", LOGIN, dismiss).gives::<Success>(),
        post("/api/leaf/refused/{number}/apply", TAG, "Apply a refused change", LOGIN, post_apply)
            .gives::<ResolvedEntry>(),
        post("/api/leaf/refused/apply", TAG, "Apply all refused changes", LOGIN, post_apply_all)
            .gives::<ResolvedEntries>(),
        delete("/api/leaf/refused", TAG, "Dismiss all refused changes", LOGIN, delete_all).gives::<ResolvedEntries>(),
    ]
}

/// The status of this leaf, or `None` on a cluster server.
pub fn status_of(api: &Api) -> Option<LeafStatus> {
    let LeafRole::Leaf { uplink, collections } = &api.leaf_role else { return None };
    Some(describe(api, uplink, collections, uplink.status()))
}

pub fn describe(api: &Api, uplink: &Uplink, collections: &Selection, status: Status) -> LeafStatus {
    // The reason for being offline comes first. Without one, the first warning becomes the main problem.
    let offline = status.problem.as_ref().map(|cause| problem(cause.code(), cause.to_string(), cause.remedy()));
    let warnings =
        uplink.warnings().into_iter().map(|warning| problem(warning.code(), warning.to_string(), warning.remedy()));
    let mut problems = offline.into_iter().chain(warnings);

    let progress = uplink.progress();
    let behind = progress.and_then(|progress| Some((progress.behind()?, progress.backlog)));
    let server_incomplete_for = progress.and_then(|progress| progress.server_incomplete_for());

    build!(LeafStatus {
        state: state_name(&status).to_owned(),
        connected: status.online,
        synced: status.synced,
        fetched: uplink.has_fetched(),
        agreed_ms_ago: Some(uplink.agreed_ago().and_then(|ago| ago.as_millis().try_into().ok())),
        confirmed_ms_ago: uplink.confirmed_ago().and_then(|ago| ago.as_millis().try_into().ok()),
        behind_s: behind.map(|(lag, _)| lag.as_secs()),
        backlog: behind.map(|(_, backlog)| backlog as u64),
        server_incomplete_s: server_incomplete_for.map(|time| time.as_secs()),
        signed_out: status.signed_out,
        server: status.server,
        servers: status.servers,
        username: status.user.map(|id| api.accounts.editor_name(&id)),
        collections: collections.patterns().to_vec(),
        offline_since: status.offline_since.map(|at| rfc3339(Wall(at))),
        waiting: status.waiting,
        refused: status.refused,
        bytes_sent: status.bytes_sent,
        bytes_received: status.bytes_received,
        problem: problems.next(),
        warnings: problems.collect(),
    })
}

fn problem(code: &str, error: String, hint: &str) -> LeafProblem {
    build!(LeafProblem { code: code.to_owned(), error, hint: hint.to_owned() })
}

fn state_name(status: &Status) -> &'static str {
    if status.online {
        "online"
    } else if status.signed_out {
        "signed_out"
    } else if status.problem.is_some() {
        "offline"
    } else {
        "connecting"
    }
}

/// Lists the refused changes whose numbers exceed `after`.
pub async fn refused_page(api: &Api, after: u64) -> Result<RefusedPage<RefusedChange>, ApiError> {
    let mut data = api.leaf_role.uplink()?.refused(after, REFUSED_PAGE + 1).await?;
    let has_more = data.len() > REFUSED_PAGE;
    data.truncate(REFUSED_PAGE);
    let next = if has_more { data.last().map(|change| change.number) } else { None };
    Ok(build!(RefusedPage::<RefusedChange> { next, data }))
}

/// The WebSocket endpoint for leaves. It needs no guard, because a leaf sends its token inside the stream.
pub(super) async fn stream(State(api): State<Shared>, request: Request) -> Result<Response, ApiError> {
    let hub = api.leaf_role.hub()?.clone();
    let from = guard::client_address(&api, request.extensions().get(), request.headers());
    let serve = move |stream| drop(tokio::spawn(hub.clone().serve(stream, from)));
    websocket::switch_to_leaf(&request, serve).map_err(ApiError::NoWebSocket)
}

/// Lists the leaves that the caller may see, connected ones first.
pub async fn visible(api: &Api, by: &Caller) -> Result<Vec<Leaf>, ApiError> {
    let LeafRole::Hub(hub) = &api.leaf_role else { return Ok(Vec::new()) };
    let sees_all = SEES_ALL.iter().any(|permission| by.may(*permission));
    let mut leaves = hub.leaves().await?;
    leaves.retain(|leaf| sees_all || by.user() == Some(&leaf.user_id));
    leaves.sort_by_cached_key(|leaf| (!leaf.connected, leaf.name.to_lowercase()));
    Ok(leaves)
}

async fn list(State(api): State<Shared>, Extension(by): Extension<Caller>) -> Result<Json<LeafList<Leaf>>, ApiError> {
    api.leaf_role.hub()?;
    Ok(Json(build!(LeafList::<Leaf> { data: visible(&api, &by).await? })))
}

async fn revoke(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Json<Success>, ApiError> {
    api.leaf_role.hub()?.disconnect(&by, &id).await?;
    Ok(SUCCESS)
}

async fn status(State(api): State<Shared>) -> Result<Json<LeafStatus>, ApiError> {
    api.leaf_role.uplink()?.refresh().await?;
    Ok(Json(status_of(&api).ok_or(Refusal::NotALeaf)?))
}

async fn retry(State(api): State<Shared>) -> Result<Json<Success>, ApiError> {
    api.leaf_role.uplink()?.retry_now();
    Ok(SUCCESS)
}

async fn disconnect(State(api): State<Shared>) -> Result<Json<Success>, ApiError> {
    api.leaf_role.uplink()?.disconnect().await?;
    Ok(SUCCESS)
}

async fn refused(State(api): State<Shared>, uri: Uri) -> Result<Json<RefusedPage<RefusedChange>>, ApiError> {
    let RefusedQuery { after, .. } = query::parse(&uri)?;
    Ok(Json(refused_page(&api, after.unwrap_or(0)).await?))
}

/// Streams all refused changes as JSON Lines, one page at a time.
async fn export(State(api): State<Shared>) -> Result<Response, ApiError> {
    // Refuse on a cluster server now, while the error can still set the status.
    api.leaf_role.uplink()?;

    let pages = futures_util::stream::try_unfold((api, Some(0)), |(api, after)| async move {
        let Some(after) = after else { return io::Result::Ok(None) };
        let page = refused_page(&api, after).await.map_err(|error| io::Error::other(error.parts().message))?;
        let lines: String = page.data.iter().map(|change| json!(change).to_string() + "\n").collect();
        Ok(Some((lines, (api, page.next))))
    });
    let headers = [(header::CONTENT_TYPE, JSON_LINES), (header::CONTENT_DISPOSITION, "attachment")];
    Ok((headers, Body::from_stream(pages)).into_response())
}

async fn dismiss(State(api): State<Shared>, Path(number): Path<String>) -> Result<Json<Success>, ApiError> {
    dismiss_refused(&api, &number).await.map(|()| SUCCESS)
}

pub async fn dismiss_refused(api: &Api, number: &str) -> Result<(), ApiError> {
    let uplink = api.leaf_role.uplink()?;
    match number.parse() {
        Ok(number) if uplink.dismiss(number).await? => Ok(()),
        _ => Err(Refusal::Unknown("refused change").into()),
    }
}
