//! Reports when this server last held the same data as each peer, and whether it may lack any.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use knot_api::build;
use knot_api::cluster::{
    CatchUpProgress, Completeness, GivenUp, GivenUpInScope, MissingWrites, PeerSync, ScopeCompleteness, SyncQuery,
    SyncStatus,
};
use knot_engine::documents::Scope;
use knot_engine::membership::{Member, Record, Status};
use knot_engine::{CatchUpStatus, InSync, Instant, NodeId};
use knot_node::handle::ServerEngine;
use knot_node::links::Links;

use super::cluster::{MANAGE, TAG, VIEW};
use super::error::{ApiError, MemberError};
use super::operation::{Operation, get, post};
use super::query::{self, NoQuery};
use super::state::Shared;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/api/cluster/sync", TAG, "Compare this server's data with its peers", VIEW, sync)
            .query::<SyncQuery>()
            .gives::<SyncStatus>(),
        post("/api/cluster/give-up", TAG, "Give up writes that are lost for good", MANAGE, give_up).gives::<GivenUp>(),
    ]
}

async fn sync(State(api): State<Shared>, uri: Uri) -> Result<Json<SyncStatus>, ApiError> {
    let connect = query::parse::<SyncQuery>(&uri)?.connect.unwrap_or_default();
    let compare = move |engine: &mut ServerEngine, now| {
        // A partial mesh may have no session to the peers that the client asks about.
        for peer in connect.split(',').take(SyncQuery::CONNECT_MAX).filter_map(|id| id.parse().ok()) {
            engine.keep_session(peer, now);
        }
        engine.confirm_roots(now);
        (engine.me().record.node.to_string(), peers(engine, now), catch_up(engine, now), completeness(engine, now))
    };
    let (id, peers, catch_up, completeness) = api.handle.look(compare).await?;

    // `connects` tells the client that this release takes the parameter `connect`.
    Ok(Json(build!(SyncStatus {
        id,
        zone: api.zone.to_string(),
        clustered: api.is_clustered,
        peers,
        catch_up,
        connects: true,
        completeness,
    })))
}

/// Describes the progress of this server's catch-up from a peer, if one is running.
pub fn catch_up(engine: &ServerEngine, now: Instant) -> Option<CatchUpProgress> {
    let CatchUpStatus { from, documents_fetched, documents_left, time_left, .. } = engine.catch_up_status(now)?;
    let from = name_of(engine, from);
    let left_s = time_left.map(|left| left.as_secs() + 1);
    Some(build!(CatchUpProgress { from, documents_fetched, documents_left, left_s }))
}

/// Tells for each of this server's scopes whether it holds all that the cluster has written.
pub(super) fn completeness(engine: &ServerEngine, now: Instant) -> Vec<ScopeCompleteness> {
    let zone = Scope::Zone(engine.me().record.zone.as_str().into());
    [Scope::Global, zone].iter().map(|scope| describe_completeness(engine, scope, now)).collect()
}

fn describe_completeness(engine: &ServerEngine, scope: &Scope, now: Instant) -> ScopeCompleteness {
    let completeness = engine.completeness(scope, now);
    let state = if completeness.is_complete() {
        Completeness::Complete
    } else if completeness.is_behind() {
        Completeness::Behind
    } else {
        Completeness::Unknown
    };

    let behind = completeness.behind().map(|node| name_of(engine, node)).collect();
    let unconfirmed = completeness.unconfirmed().map(|node| name_of(engine, node)).collect();
    let missing = completeness.missing().iter().map(|missing| describe_missing(engine, missing)).collect();
    build!(ScopeCompleteness { scope: scope.to_string(), state, behind, unconfirmed, missing })
}

fn describe_missing(engine: &ServerEngine, missing: &knot_engine::MissingWrites) -> MissingWrites {
    build!(MissingWrites {
        id: missing.member.to_string(),
        name: name_of(engine, missing.member),
        writes: missing.writes,
        oldest_s: missing.oldest.map(|age| age.as_secs()),
    })
}

/// The writes that this server lacks in all its scopes, and that may be only on the member's disk.
pub(super) fn missing_of(engine: &ServerEngine, member: NodeId, now: Instant) -> Vec<MissingWrites> {
    engine.writes_at_stake(&member, now).iter().map(|missing| describe_missing(engine, missing)).collect()
}

async fn give_up(State(api): State<Shared>, uri: Uri) -> Result<Json<GivenUp>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    let give_up = |engine: &mut ServerEngine, now| {
        let mut scopes = Vec::new();
        for (scope, members) in engine.give_up_missing_writes(now)? {
            let (counted, uncounted): (Vec<_>, Vec<_>) = members.iter().partition(|missing| missing.writes > 0);
            scopes.push(build!(GivenUpInScope {
                scope: scope.to_string(),
                missing: counted.into_iter().map(|missing| describe_missing(engine, missing)).collect(),
                unconfirmed: uncounted.into_iter().map(|missing| name_of(engine, missing.member)).collect(),
            }));
        }
        Some(scopes)
    };
    let scopes = api.handle.look(give_up).await?.ok_or(MemberError::StillFetching)?;

    for scope in &scopes {
        let writes: u64 = scope.missing.iter().map(|missing| missing.writes).sum();
        tracing::warn!(scope = scope.scope, writes, "an operator has given up the writes that this server lacks");
    }
    Ok(Json(build!(GivenUp { scopes })))
}

/// The name of a member, which the member table may have dropped. Its id if the server knows no name.
fn name_of(engine: &ServerEngine, node: NodeId) -> String {
    let listed = engine.record_and_status(&node).map(|(record, _)| record);
    let record = listed.or_else(|| engine.departures().get(&node).map(|missing| &*missing.record));
    record.map_or_else(|| node.to_string(), |record| record.name.clone())
}

/// Whether a live member has the same data as this server, if that is known.
pub fn sync_state(engine: &ServerEngine, node: NodeId, links: &Links) -> Option<InSync> {
    // The engine's comparison restarts with each stream, so a stall takes precedence.
    let stall = links.stalls().into_iter().find(|stall| stall.node == node);
    if let Some(since) = stall.and_then(|stall| stall.differs_since) {
        return Some(InSync::No { since });
    }

    let is_me = node == engine.me().record.node;
    if is_me { None } else { engine.in_sync_with(node) }
}

/// For how long this server's data has differed from each peer's. It omits the live peers that it has not compared.
pub(super) fn lags(engine: &ServerEngine, links: &Links, now: Instant) -> Vec<(Arc<Record>, Duration)> {
    let mut lags = Vec::new();
    for member in engine.members().filter(Member::is_expected) {
        let since = match sync_state(engine, member.record.node, links) {
            // Nothing tells what a member that is down lacks, so its whole absence counts.
            _ if member.status > Status::Suspect => member.last_seen.unwrap_or(member.since),
            Some(InSync::No { since }) => since,
            Some(InSync::Yes) => now,
            None => continue,
        };
        lags.push((member.record, now.since(since)));
    }
    lags
}

/// Describes each peer that is live or expected to return, including those that the member table has forgotten.
fn peers(engine: &ServerEngine, now: Instant) -> Vec<PeerSync> {
    let mut peers = Vec::new();
    for member in engine.members() {
        let node = member.record.node;
        let has_retired = member.status > Status::Suspect && !member.is_expected();
        if node != engine.me().record.node && !has_retired && !engine.evicted().contains(&node) {
            peers.push(describe_peer(engine, &member.record, Some(&member), now));
        }
    }

    for missing in engine.departures().missing() {
        if engine.member(&missing.record.node).is_none() {
            peers.push(describe_peer(engine, &missing.record, None, now));
        }
    }
    peers
}

/// Describes one peer. `member` is its entry in the member table, if it still has one.
fn describe_peer(engine: &ServerEngine, record: &Record, member: Option<&Member>, now: Instant) -> PeerSync {
    // A silent peer may have taken writes since its last report, so the earlier time counts. `None` is the least,
    // so the result is unknown if either time is.
    let last_seen = member.and_then(|member| member.last_seen);
    let agreed = engine.agreed_with(record.node, now).min(last_seen);

    let ms_ago = |at: Instant| now.since(at).as_millis().try_into().ok();
    build!(PeerSync {
        id: record.node.to_string(),
        name: record.name.clone(),
        zone: record.zone.clone(),
        down: member.is_none_or(|member| member.status > Status::Suspect),
        connected: engine.stream_to(record.node).is_some(),
        agreed_ms_ago: agreed.and_then(ms_ago),
        confirmed_ms_ago: engine.confirmed_with(record.node, now).and_then(ms_ago),
        can_confirm: engine.can_confirm(record.node),
    })
}
