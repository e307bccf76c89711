//! The routes of the cluster, and the two ways in which a member leaves it.
//!
//! With *leave*, this server hands over its data and retires. With *force-leave*, it removes another member, which is
//! usually down. `listing` describes the members, and `selector` finds the one that a request names.

mod listing;
mod selector;

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use knot_api::build;
use knot_api::cluster::{
    EvictionRequest, ForceLeaveRequest, LeaveOutcome, LeaveRequest, LeaveState, MemberList, MemberOutcome,
    MemberTimeline, MembersQuery, ServerSummary, TimelineQuery,
};
use knot_api::quarantine::ReviewRequest;
use knot_domain::accounts::Permission;
use knot_engine::Instant;
use knot_engine::membership::{ForceLeaveError, Status};
use knot_node::handle::ServerEngine;
use knot_node::transitions::Retirement;
use knot_node::websocket;
use serde_json::Value;

pub use self::listing::via;
use self::listing::{info, members};
pub(super) use self::listing::{list_members, missing};
use self::selector::find_gone;
pub use self::selector::{MemberSelector, find};
use super::error::{ApiError, MemberError, RequestError};
use super::member_status::status_name;
use super::operation::{self as op, Needs, Operation, get, post};
use super::query::{self, NoQuery};
use super::state::Shared;
use super::{body, eviction, quarantine, recovery, status, sync, timeline};

pub(super) const TAG: &str = "Cluster";
/// How long a request waits for this server to retire. It must exceed the server's own retirement deadline.
const RETIREMENT_TIMEOUT: Duration = Duration::from_secs(40);
pub(super) const VIEW: Needs = Needs::OneOf(&[Permission::ClusterInfo, Permission::ManageCluster]);
pub(super) const MANAGE: Needs = Needs::OneOf(&[Permission::ManageCluster]);

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/cluster", TAG, "List servers", VIEW, members).query::<MembersQuery>().gives::<MemberList>(),
        op::delete("/api/cluster", TAG, "Force a server to leave", MANAGE, force_leave)
            .takes::<ForceLeaveRequest>()
            .gives::<Value>(),
        get("/api/cluster-info", TAG, "List server summaries", VIEW, info).gives::<Vec<ServerSummary>>(),
        get("/api/cluster/status", TAG, "Get this server's status", VIEW, status::status).gives::<Value>(),
        get("/api/cluster/timeline", TAG, "Get the status history of servers", VIEW, timeline::timeline)
            .query::<TimelineQuery>()
            .gives::<MemberTimeline>(),
        post("/api/cluster/evict", TAG, "Evict a server", MANAGE, eviction::evict)
            .takes::<EvictionRequest>()
            .gives::<Value>(),
        post("/api/cluster/readmit", TAG, "Readmit an evicted server", MANAGE, eviction::readmit)
            .takes::<EvictionRequest>()
            .gives::<Value>(),
        get("/api/cluster/quarantine", TAG, "List quarantined changes", VIEW, quarantine::list).gives::<Value>(),
        post("/api/cluster/quarantine/release", TAG, "Revalidate changes", MANAGE, quarantine::release)
            .takes::<ReviewRequest>()
            .gives::<Value>(),
        post("/api/cluster/quarantine/drop", TAG, "Drop a change on this server", MANAGE, quarantine::drop)
            .takes::<ReviewRequest>()
            .gives::<Value>(),
        post("/api/cluster/leave", TAG, "Retire and stop this server", MANAGE, leave)
            .takes::<LeaveRequest>()
            .gives::<Value>()
            .status(202),
        post("/api/reload", TAG, "Reload the configuration", MANAGE, status::reload).gives::<Value>(),
    ]
}

pub(super) async fn force_leave(
    State(api): State<Shared>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    const FORM: RequestError = RequestError::BadBody(
        "send {\"name\": \"n1\"} or {\"id\": \"<32 hexadecimal digits>\"}, optionally with \"force\": true",
    );
    let NoQuery {} = query::parse(&uri)?;
    let request: ForceLeaveRequest =
        serde_json::from_value(body::json(&api, &headers, body).await?).map_err(|_| FORM)?;
    let selector = MemberSelector::new(request.name, request.id).ok_or(FORM)?;

    let left = api.handle.look(move |engine, now| force_leave_member(engine, &selector, request.force, now)).await??;
    Ok(axum::Json(left).into_response())
}

/// Marks another member as left. A live member needs `force`.
pub fn force_leave_member(
    engine: &mut ServerEngine,
    selector: &MemberSelector,
    force: bool,
    now: Instant,
) -> Result<MemberOutcome, MemberError> {
    let (node, name) = find_gone(engine, selector)?;
    let closed_zone = engine.zone_at_stake(&node);
    let unconfirmed = engine.may_lack_last_writes(&node, now);
    let missing = sync::missing_of(engine, node, now);
    engine.force_leave(&node, force, now).map_err(|error| match error {
        ForceLeaveError::Unknown => MemberError::Unknown,
        ForceLeaveError::Alive => MemberError::Alive,
        ForceLeaveError::Myself => MemberError::ThisServer,
    })?;

    let status = status_name(Status::Left).to_owned();
    Ok(build!(MemberOutcome { id: node.to_string(), name: Some(name), status, closed_zone, unconfirmed, missing }))
}

async fn leave(State(api): State<Shared>, uri: Uri, headers: HeaderMap, body: Body) -> Result<Response, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    let LeaveRequest { wait, close_zone, .. } = body::form_or_default(&api, &headers, body).await?;

    // Older clients do not wait, and expect even the last server to stop.
    let is_last = api.handle.query(|engine, _| engine.is_last_member()).await?;
    if wait && is_last {
        return Err(MemberError::OnlyReplica.into());
    }

    let would_lose_zone = wait && !close_zone && zone_refusal(&api).await?.is_some();
    // The server may still place a pending edit while it hands over. Other unplaced edits need an operator.
    if !is_last && (would_lose_zone || recovery::has_unplaced_for_operator(&api).await?) {
        return Err(leave_refusal(&api, close_zone).await?.into());
    }

    let spaces = Some(api.spaces.count_assigned()).filter(|count| *count > 0);
    let mut retirement = api.handle.transitions().watch_retirement();
    api.handle.look(move |engine, now| engine.give_up_zone(close_zone, now)).await?;
    api.handle.leave(true).await?;
    if !wait {
        let leaving = build!(LeaveOutcome { status: LeaveState::Leaving, spaces });
        return Ok((StatusCode::ACCEPTED, axum::Json(leaving)).into_response());
    }

    // A storage failure sends no update, hence the timeout.
    let changed = tokio::time::timeout(RETIREMENT_TIMEOUT, retirement.changed()).await;
    if !matches!(changed, Ok(Ok(()))) {
        return Err(ApiError::Stopping);
    }
    let outcome = *retirement.borrow();
    match outcome {
        Retirement::Done => {
            let left = build!(LeaveOutcome { status: LeaveState::Left, name: Some(api.name.to_string()), spaces });
            Ok(axum::Json(left).into_response())
        }
        Retirement::Refused => Err(leave_refusal(&api, close_zone).await?.into()),
        Retirement::Stopped | Retirement::Open => Err(ApiError::Stopping),
    }
}

/// Explains why this server cannot leave.
async fn leave_refusal(api: &Shared, close_zone: bool) -> Result<MemberError, ApiError> {
    let unplaced = api.handle.history_status().await?.unplaced;
    if unplaced > 0 {
        return Ok(MemberError::HasUnplaced(unplaced));
    }

    let of_zone = if close_zone { None } else { zone_refusal(api).await? };
    Ok(of_zone.unwrap_or(MemberError::OnlyReplica))
}

/// Explains why this server's leave would lose documents of a zone, if it would.
async fn zone_refusal(api: &Shared) -> Result<Option<MemberError>, ApiError> {
    let refusal = |engine: &ServerEngine, _| {
        let me = &engine.me().record;
        let zone = engine.zone_at_stake(&me.node)?;
        if zone == me.zone {
            Some(MemberError::LastOfZone { zone, documents: engine.documents_only_here()? })
        } else {
            Some(MemberError::ZoneLeftBehind(zone))
        }
    };
    Ok(api.handle.query(refusal).await?)
}

/// The WebSocket endpoint for peers.
pub(super) async fn stream(request: Request) -> Result<Response, ApiError> {
    websocket::switch(&request).map_err(ApiError::NoWebSocket)
}
