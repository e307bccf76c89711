//! Trimming status for the API, metrics and pages.
//!
//! *Trimming* drops history that is older than the retention. It is *held back* while it waits for other servers.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_api::status::TrimFailure;
use knot_engine::membership::Status;
use knot_engine::{Address, Instant, NodeId, Retention, Wall};
use knot_node::handle::ServerEngine;

/// The overdue threshold is the retention, clamped to these bounds.
const OVERDUE_MIN: Duration = Duration::from_secs(10);
const OVERDUE_MAX: Duration = Duration::from_secs(24 * 3_600);

/// How far this server has trimmed, and what it waits for. Counters reset on restart.
#[derive(Debug, Default)]
pub struct Trimming {
    /// `None` means forever.
    pub retention_s: Option<u64>,
    pub held_back_s: u64,
    /// Whether trimming has been held back for long enough to need an operator.
    pub overdue: bool,
    /// Servers that are down come first.
    pub held_back_by: Vec<Awaited>,
    /// Present until a new or restored server has met its cluster.
    pub joining: Option<Joining>,
    pub trimmed_changes: u64,
    /// The error of each document's latest trim, if that failed. The number of entries is capped.
    pub trim_failures: BTreeMap<String, TrimFailure>,
    pub purged_documents: u64,
    pub healed_documents: u64,
    pub unplaced: usize,
    pub damaged: usize,
}

/// A server that trimming waits for.
#[derive(Debug)]
pub struct Awaited {
    pub id: String,
    /// The server's name, or its id if the name is unknown.
    pub name: String,
    /// `alive`, `stopped` or `failed`.
    pub state: &'static str,
    pub since: Wall,
    pub remedy: String,
}

/// What keeps this server from meeting its cluster.
#[derive(Debug)]
pub struct Joining {
    /// The configured peers at which the server has met no member.
    pub unmet_peers: Vec<String>,
    pub remedy: String,
}

impl Trimming {
    pub fn of(engine: &ServerEngine, retention: &Retention, now: Instant, wall: Wall) -> Self {
        let status = engine.history_status(now);
        let trims = retention.collections.values().chain([&retention.history]).any(|kept| *kept != Duration::MAX);
        let held_back = if trims { status.held_back } else { Duration::ZERO };
        let since = Wall(wall.0.saturating_sub(i64::try_from(held_back.as_millis()).unwrap_or(i64::MAX)));

        // A wait of less than a second is the normal latency of a round.
        let mut held_back_by: Vec<Awaited> = Vec::new();
        if held_back.as_secs() > 0 {
            held_back_by.extend(status.held_back_by.iter().map(|node| Awaited::new(engine, node, since)));
            held_back_by.sort_by_key(|server| server.state == "alive");
        }

        Self {
            retention_s: (retention.history != Duration::MAX).then_some(retention.history.as_secs()),
            held_back_s: held_back.as_secs(),
            overdue: held_back >= retention.history.clamp(OVERDUE_MIN, OVERDUE_MAX),
            held_back_by,
            joining: status.unmet_seeds.as_deref().map(Joining::new),
            trimmed_changes: status.trimmed_changes,
            trim_failures: status
                .trim_failures
                .iter()
                .map(|(id, why)| (id.to_string(), describe_failure(*why)))
                .collect(),
            purged_documents: status.purged_documents,
            healed_documents: status.healed_documents,
            unplaced: status.unplaced,
            damaged: status.damaged,
        }
    }
}

impl Joining {
    fn new(unmet: &[Address]) -> Self {
        let unmet_peers: Vec<String> = unmet.iter().map(Address::to_string).collect();
        let remedy = if unmet_peers.is_empty() {
            "list a running server in `peers`; if this is the only server, list its own address; if a restored member \
             waits for its cluster, start that cluster or force-leave the member"
                .to_owned()
        } else {
            format!("start or reconnect {}, or remove the address from `peers`", unmet_peers.join(", "))
        };
        Self { unmet_peers, remedy }
    }
}

impl Awaited {
    fn new(engine: &ServerEngine, node: &NodeId, held_back_since: Wall) -> Self {
        let member = engine.member(node);
        let missing = engine.departures().get(node);
        let name = match (&member, missing) {
            (Some(member), _) => member.record.name.clone(),
            (None, Some(missing)) => missing.record.name.clone(),
            (None, None) => node.to_string(),
        };
        let state = match member.map(|member| member.status) {
            Some(Status::Alive | Status::Suspect) => "alive",
            Some(Status::Left) => "stopped",
            None if missing.is_some_and(|missing| missing.stopped) => "stopped",
            Some(Status::Failed) | None => "failed",
        };

        let remedy = if state == "alive" {
            format!("upgrade {name}; if it runs this version already, run `knot status` there")
        } else if let Some(missing) = missing
            && let Some(zone) = engine.zone_at_stake(&missing.record.node)
        {
            format!(
                "start or reconnect {name}; to give up the documents of zone {zone}: knot cluster force-leave --id {node} --close-zone"
            )
        } else {
            // By id, because a new machine may have taken the name.
            format!("start or reconnect {name}; if it is permanently gone: knot cluster force-leave --id {node}")
        };

        let since = missing.and_then(|missing| missing.since).unwrap_or(held_back_since);
        Self { id: node.to_string(), name, state, since, remedy }
    }
}

const fn describe_failure(failure: knot_engine::TrimFailure) -> TrimFailure {
    match failure {
        knot_engine::TrimFailure::TooFewChanges => TrimFailure::TooFewChanges,
        knot_engine::TrimFailure::TooLarge => TrimFailure::TooLarge,
        knot_engine::TrimFailure::Quarantined => TrimFailure::Quarantined,
        knot_engine::TrimFailure::Internal | _ => TrimFailure::Internal,
    }
}
