//! Lists the members of the cluster, and the problems of the connections to them.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use knot_api::build;
use knot_api::cluster::{
    ConnectionProblem, MemberInfo, MemberList, MemberStatus, MembersQuery, MissingMember, ServerSummary,
    SharedAddressInfo, StalledMember,
};
use knot_engine::membership::{Member, Missing, Status};
use knot_engine::{Instant, NodeId, Wall};
use knot_formats::timestamp;
use knot_node::handle::ServerEngine;
use knot_node::links::{Link, LinkProblem, Links, Pipe, SharedAddress, Stall, settled_addresses, shared_addresses};

use crate::api::error::{ApiError, RequestError};
use crate::api::member_status::{EVICTED, STATUSES, status_name};
use crate::api::state::Shared;
use crate::api::{eviction, query};

pub(super) async fn info(State(api): State<Shared>) -> Result<axum::Json<Vec<ServerSummary>>, ApiError> {
    let places = api.spaces.places().await?;
    let info = move |member: Member| {
        let record = &member.record;
        let place = places.get(&record.node.to_string()).cloned().unwrap_or_default();
        let metadata = [
            ("running_spaces", place.running.to_string()),
            ("allocated_spaces", place.placed.to_string()),
            ("runtimes", place.facts.map(|facts| facts.runtime).unwrap_or_default()),
            ("hostname", record.name.clone()),
            ("zone", record.zone.clone()),
            ("api_endpoint", record.url.clone()),
            ("version", record.version.clone()),
        ];
        build!(ServerSummary {
            id: record.node.to_string(),
            address: record.addresses.first().map(ToString::to_string).unwrap_or_default(),
            state: status_name(member.status).into(),
            metadata: metadata.map(|(name, value)| (name.to_owned(), value)).into(),
        })
    };
    Ok(axum::Json(api.handle.query(move |engine, _| engine.members().map(info).collect()).await?))
}

/// The part of the member list that one query reads from the engine.
struct MembershipSnapshot {
    rows: Vec<MemberInfo>,
    /// The addresses at which a failed connection is harmless.
    unneeded_addresses: BTreeSet<String>,
    missing: Vec<MissingMember>,
    shared: Vec<SharedAddress>,
}

pub(super) async fn members(State(api): State<Shared>, uri: Uri) -> Result<Response, ApiError> {
    let MembersQuery { status, .. } = query::parse(&uri)?;
    let wanted = status.as_deref().map(parse_status).transpose()?;
    let mut members = list_members(&api, wanted).await?;

    // An evicted server that the member table lacks has its name only in the record of its eviction.
    for row in &mut members.data {
        if row.name.is_none()
            && let Ok(node) = row.id.parse()
        {
            row.name = eviction::name_of(&api, &node).await?;
        }
    }

    Ok(axum::Json(members).into_response())
}

/// Lists the members that have the `wanted` status, or else all.
pub(in crate::api) async fn list_members(api: &Shared, wanted: Option<&str>) -> Result<MemberList, ApiError> {
    let wall = (api.wall)();
    let links = api.handle.links().clone();
    let snapshot = api.handle.query(move |engine, now| MembershipSnapshot {
        rows: describe_members(engine, &links, now, wall),
        unneeded_addresses: settled_addresses(engine),
        missing: missing(engine),
        shared: shared_addresses(engine, now),
    });
    let MembershipSnapshot { mut rows, unneeded_addresses, missing, shared } = snapshot.await?;
    if let Some(wanted) = wanted {
        rows.retain(|row| row.status.as_str() == wanted);
    }

    let problems =
        api.handle.links().problems(wall).into_iter().filter(|problem| !unneeded_addresses.contains(&problem.address));
    let shows_missing = api.is_clustered || !missing.is_empty();
    Ok(build!(MemberList {
        total: rows.len(),
        data: rows,
        problems: problems.map(describe_problem).collect(),
        missing: shows_missing.then_some(missing),
        shared_addresses: shared.iter().map(describe_shared_address).collect(),
        stalled: api.handle.links().stalls().into_iter().map(describe_stall).collect(),
    }))
}

/// Describes all members, followed by the evicted servers that the member table lacks.
fn describe_members(engine: &ServerEngine, links: &Links, now: Instant, wall: Wall) -> Vec<MemberInfo> {
    let me = engine.me().record.node;
    let mut rows = Vec::new();
    for member in engine.members() {
        let node = member.record.node;
        let link = engine.stream_to(node).and_then(|session| links.get(session));
        let mut row = describe_member(&member, me, link, now, wall);

        // The departure may predate this run.
        if let Some(since) = engine.departures().get(&node).and_then(|missing| missing.since) {
            row.since = Some(timestamp::rfc3339(since));
        }
        if engine.evicted().contains(&node) {
            row.status = MemberStatus::Evicted;
            row.via = None;
        } else if let Some(Pipe::Circuit { carrier }) = link.map(|link| link.pipe) {
            row.through = engine.member(&carrier).map(|carrier| carrier.record.name.clone());
        }
        rows.push(row);
    }

    for node in engine.evicted() {
        if engine.member(node).is_none() {
            rows.push(build!(MemberInfo { id: node.to_string(), status: MemberStatus::Evicted }));
        }
    }
    rows
}

fn describe_problem(LinkProblem { address, error, since, .. }: LinkProblem) -> ConnectionProblem {
    build!(ConnectionProblem { address, error, since: timestamp::rfc3339(since) })
}

fn describe_shared_address(shared: &SharedAddress) -> SharedAddressInfo {
    build!(SharedAddressInfo { address: shared.address.to_string(), servers: shared.names() })
}

fn describe_stall(Stall { node, name, since, reason, .. }: Stall) -> StalledMember {
    build!(StalledMember { id: node.to_string(), name, since: timestamp::rfc3339(since), reason: reason.name().into() })
}

/// Describes the members that are down and expected to return.
pub(in crate::api) fn missing(engine: &ServerEngine) -> Vec<MissingMember> {
    let row = |Missing { record, stopped, since }: &Missing| {
        build!(MissingMember {
            id: record.node.to_string(),
            name: record.name.clone(),
            zone: record.zone.clone(),
            address: record.addresses.first().map(ToString::to_string),
            state: if *stopped { MemberStatus::Stopped } else { MemberStatus::Failed },
            since: since.map(timestamp::rfc3339),
            last_of_zone: engine.is_last_of_zone(record),
            zone_at_stake: engine.zone_at_stake(&record.node),
        })
    };
    engine.departures().missing().map(row).collect()
}

/// Names the transports that reach a member, such as `tcp+udp`. Returns `None` if there are none.
pub fn via(pipe: Option<Pipe>, datagrams: bool) -> Option<&'static str> {
    match (pipe, datagrams) {
        (Some(Pipe::Tcp), true) => Some("tcp+udp"),
        (Some(Pipe::WebSocket), true) => Some("wss+udp"),
        (Some(Pipe::Circuit { .. }), true) => Some("circuit+udp"),
        (Some(pipe), false) => Some(pipe.name()),
        (None, true) => Some("udp"),
        (None, false) => None,
    }
}

fn describe_member(member: &Member, me: NodeId, link: Option<Link>, now: Instant, wall: Wall) -> MemberInfo {
    let seen = if member.record.node == me { Some(now) } else { member.last_seen };
    let record = &member.record;
    build!(MemberInfo {
        id: record.node.to_string(),
        name: Some(record.name.clone()),
        zone: Some(record.zone.clone()),
        address: record.addresses.first().map(ToString::to_string),
        addresses: record.addresses.iter().map(ToString::to_string).collect(),
        via: via(link.map(|link| link.pipe), member.datagrams).map(str::to_owned),
        key: link.and_then(|link| link.key).map(|key| key.to_string()),
        url: Some(record.url.clone()),
        status: status_name(member.status).into(),
        since: Some(timestamp::rfc3339(time_before(wall, now.since(member.since)))),
        retired: (member.status == Status::Left).then_some(!member.is_expected()),
        incarnation: Some(record.incarnation.to_string()),
        version: Some(record.version.clone()),
        rtt_ms: member.rtt.map(|rtt| rtt.as_secs_f64() * 1_000.0),
        clock_ahead_ms: member.clock.map(|clock| clock.ahead_ms),
        clock_within_ms: member.clock.map(|clock| clock.within.as_secs_f64() * 1_000.0),
        last_seen: seen.map(|seen| timestamp::rfc3339(time_before(wall, now.since(seen)))),
    })
}

fn time_before(wall: Wall, elapsed: Duration) -> Wall {
    Wall(wall.0.saturating_sub(i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX)))
}

fn parse_status(text: &str) -> Result<&'static str, ApiError> {
    let names: Vec<&'static str> = STATUSES.map(status_name).into_iter().chain([EVICTED]).collect();
    let found = names.iter().copied().find(|name| *name == text);
    found.ok_or_else(|| RequestError::BadQuery(format!("status must be one of {}", names.join(", "))).into())
}
