//! The metrics that are read anew for each scrape, mostly from the engine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use knot_api::cluster::{Completeness, ScopeCompleteness};
use knot_api::status::Finding;
use knot_engine::membership::{Record, Status};
use knot_engine::{CatchUpStatus, ExpiryStatus, Queue, ScopeStatus, ZoneBytes};
use knot_node::handle::ServerEngine;
use knot_node::storage::StoreStats;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::{OwnedLabels, counter, counters, gauge, gauges, set, store, to_u64};
use crate::api::member_status::status_name;
use crate::findings;
use crate::leaf_role::LeafRole;
use crate::trimming::Trimming;

/// A snapshot of engine counters.
#[derive(Debug, Default)]
pub struct EngineSample {
    traffic: Vec<TrafficSample>,
    zones: Vec<ZoneBytes>,
    documents_to_fetch: u64,
    completeness: Vec<ScopeCompleteness>,
    /// The number of dropped items for each reason.
    drops: Vec<(&'static str, u64)>,
    work: Vec<CounterSample>,
    queues: Vec<Queue>,
    scopes: Vec<ScopeStatus>,
    members: BTreeMap<&'static str, u64>,
    missing: BTreeMap<&'static str, u64>,
    quarantined: u64,
    sequence: u64,
    disk_full: bool,
    leaf_role: LeafRole,
    trimming: Trimming,
    expiry: ExpiryStatus,
    index_bytes: usize,
    store: Option<StoreStats>,
    /// When the zone's last successful scheduled backup began, as Unix time.
    last_backup_ms: Option<i64>,
    /// The greatest difference from the clock of a live member.
    clock_offset: Duration,
    /// For how long the data of each peer has differed.
    lags: Vec<(Arc<Record>, Duration)>,
    findings: Vec<Finding>,
    version: String,
}

/// The protocol messages of one kind in one direction.
#[derive(Debug)]
struct TrafficSample {
    direction: &'static str,
    kind: &'static str,
    messages: u64,
    bytes: u64,
}

/// A counter without labels.
#[derive(Debug)]
struct CounterSample {
    name: &'static str,
    help: &'static str,
    count: u64,
}

impl CounterSample {
    fn new(name: &'static str, help: &'static str, count: u64) -> Self {
        Self { name, help, count }
    }
}

impl EngineSample {
    /// Samples `engine`.
    #[must_use]
    pub fn of(engine: &ServerEngine) -> Self {
        let stats = engine.stats();
        let mut traffic = Vec::new();
        for (direction, by_kind) in [("sent", &stats.sent), ("received", &stats.received)] {
            for (&kind, counts) in by_kind {
                traffic.push(TrafficSample { direction, kind, messages: counts.messages, bytes: counts.bytes });
            }
        }

        Self {
            traffic,
            zones: engine.bytes_by_zone(),
            documents_to_fetch: 0,
            completeness: Vec::new(),
            drops: stats.drops.iter().map(|(reason, count)| (*reason, *count)).collect(),
            work: vec![
                CounterSample::new("edits", "Edit requests", stats.edits),
                CounterSample::new("reads", "Read requests", stats.reads),
                CounterSample::new("changes_authored", "Local changes persisted", stats.changes_authored),
                CounterSample::new("changes_received", "Remote changes persisted", stats.changes_received),
                CounterSample::new("batches", "Batches persisted", stats.batches),
                CounterSample::new("repairs", "Repairs started", stats.repairs),
                CounterSample::new("quarantines", "Changes quarantined", stats.quarantined),
                CounterSample::new("suspicions", "Suspicions raised by this server", stats.suspicions),
                CounterSample::new("refutations", "Suspicions refuted by this server", stats.refutations),
            ],
            queues: engine.queues(),
            scopes: engine.scopes(),
            members: count_members(engine),
            missing: count_missing(engine),
            quarantined: engine.quarantined_changes(),
            sequence: engine.sequence(),
            disk_full: engine.is_disk_full(),
            leaf_role: LeafRole::None,
            trimming: Trimming::default(),
            expiry: ExpiryStatus::default(),
            index_bytes: 0,
            store: None,
            last_backup_ms: None,
            clock_offset: greatest_clock_offset(engine),
            lags: Vec::new(),
            findings: Vec::new(),
            version: engine.me().record.version.clone(),
        }
    }

    pub(crate) fn with_leaves(self, leaf_role: &LeafRole) -> Self {
        Self { leaf_role: leaf_role.clone(), ..self }
    }

    pub(crate) fn with_lags(self, lags: Vec<(Arc<Record>, Duration)>) -> Self {
        Self { lags, ..self }
    }

    pub(crate) fn with_findings(self, findings: Vec<Finding>) -> Self {
        Self { findings, ..self }
    }

    pub(crate) fn with_stored_reads(mut self, count: u64) -> Self {
        self.work.push(CounterSample::new("stored_reads", "Documents read from stored values", count));
        self
    }

    pub(crate) fn with_trimming(self, trimming: Trimming) -> Self {
        Self { trimming, ..self }
    }

    pub(crate) fn with_expiry(self, expiry: ExpiryStatus) -> Self {
        Self { expiry, ..self }
    }

    pub(crate) fn with_catch_up(self, catch_up: Option<CatchUpStatus>) -> Self {
        Self { documents_to_fetch: catch_up.map_or(0, |status| status.documents_left), ..self }
    }

    pub(crate) fn with_completeness(self, completeness: Vec<ScopeCompleteness>) -> Self {
        Self { completeness, ..self }
    }

    pub(crate) fn with_store(self, store: Option<StoreStats>) -> Self {
        Self { store, ..self }
    }

    pub(crate) fn with_last_backup(self, last_backup_ms: Option<i64>) -> Self {
        Self { last_backup_ms, ..self }
    }

    pub(crate) fn with_index_bytes(self, index_bytes: usize) -> Self {
        Self { index_bytes, ..self }
    }

    /// Registers all metrics, in the order in which the scrape lists them.
    pub(super) fn register(self, registry: &mut Registry) {
        self.register_traffic(registry);
        self.register_work(registry);
        self.register_documents(registry);
        self.register_members(registry);
        self.register_replica(registry);
        self.register_completeness(registry);
        self.register_expiry(registry);
        self.register_server(registry);
        if let Some(stats) = &self.store {
            store::register(registry, stats);
        }
        register_leaves(registry, &self.leaf_role);
        register_trimming(registry, self.trimming);
    }

    fn register_traffic(&self, registry: &mut Registry) {
        let messages = counters(registry, "messages", "Protocol messages by direction and kind");
        let bytes = counters(registry, "message_bytes", "Bytes of protocol messages by direction and kind");
        for traffic in &self.traffic {
            let labels = [("direction", traffic.direction), ("kind", traffic.kind)];
            messages.get_or_create(&labels.into()).inc_by(traffic.messages);
            bytes.get_or_create(&labels.into()).inc_by(traffic.bytes);
        }

        let zones = Family::<OwnedLabels, Counter>::default();
        registry.register("zone_bytes", "Bytes of frames by direction and by the zone of the peer", zones.clone());
        for ZoneBytes { zone, sent, received, .. } in &self.zones {
            for (direction, bytes) in [("sent", *sent), ("received", *received)] {
                zones.get_or_create(&vec![("direction", direction.to_owned()), ("zone", zone.clone())]).inc_by(bytes);
            }
        }
    }

    fn register_work(&self, registry: &mut Registry) {
        gauge(registry, "catch_up_documents_left", "Documents that a repair has yet to fetch", self.documents_to_fetch);
        let drops = counters(registry, "drops", "Dropped items by reason");
        for &(reason, count) in &self.drops {
            drops.get_or_create(&vec![("reason", reason)]).inc_by(count);
        }
        for work in &self.work {
            counter(registry, work.name, work.help, work.count);
        }

        let depth = gauges(registry, "queue_depth", "Entries in each bounded queue");
        let limit = gauges(registry, "queue_limit", "Capacity of each queue");
        for queue in &self.queues {
            set(&depth, [("queue", queue.name.to_owned())], to_u64(queue.depth));
            set(&limit, [("queue", queue.name.to_owned())], to_u64(queue.limit));
        }
    }

    fn register_documents(&self, registry: &mut Registry) {
        let documents = gauges(registry, "documents", "Documents by scope and state");
        for status in &self.scopes {
            set(&documents, [("scope", status.scope.to_string()), ("state", "live".to_owned())], status.documents);
            set(&documents, [("scope", status.scope.to_string()), ("state", "deleted".to_owned())], status.deleted);
        }
    }

    fn register_members(&self, registry: &mut Registry) {
        let members = gauges(registry, "members", "Members by status as this server sees them");
        for (&status, &count) in &self.members {
            set(&members, [("status", status.to_owned())], count);
        }

        let missing = gauges(registry, "members_missing", "Members that are down and expected to return, by state");
        for (&state, &count) in &self.missing {
            set(&missing, [("state", state.to_owned())], count);
        }
    }

    fn register_replica(&self, registry: &mut Registry) {
        gauge(registry, "quarantined_changes", "Changes in quarantine", self.quarantined);
        gauge(registry, "sequence", "Document updates persisted on this server", self.sequence);
        gauge(registry, "disk_full", "1 if the disk is full", u64::from(self.disk_full));
        gauge(registry, "index_bytes", "Estimated memory of all indexes", to_u64(self.index_bytes));
    }

    fn register_completeness(&self, registry: &mut Registry) {
        let states = gauges(registry, "completeness", "1 for the state of each scope");
        let writes = gauges(registry, "missing_writes", "Writes of a member that this server lacks");
        let ages = gauges(registry, "missing_writes_age_seconds", "Age of the oldest of those writes");

        for ScopeCompleteness { scope, state, missing, .. } in &self.completeness {
            for known in [Completeness::Complete, Completeness::Behind, Completeness::Unknown] {
                set(&states, [("scope", scope.clone()), ("state", known.to_string())], u64::from(*state == known));
            }
            for missing in missing {
                let labels = [("scope", scope.clone()), ("member", missing.name.clone()), ("id", missing.id.clone())];
                set(&writes, labels.clone(), missing.writes);
                set(&ages, labels, missing.oldest_s.unwrap_or(0));
            }
        }
    }

    fn register_expiry(&self, registry: &mut Registry) {
        let ExpiryStatus { expiring, expired, overdue, lacks_replicas, .. } = self.expiry;
        gauge(registry, "expiring_documents", "Documents that have a deadline", to_u64(expiring));
        counter(registry, "expired_documents", "Documents that this server deleted at their deadline", expired);
        gauge(registry, "expiry_overdue_seconds", "How long ago the first deadline passed", overdue.as_secs());
        gauge(registry, "expiry_stopped", "1 if too few servers are alive to delete documents", lacks_replicas.into());
    }

    fn register_server(&self, registry: &mut Registry) {
        let backup_s = self.last_backup_ms.and_then(|ms| u64::try_from(ms / 1_000).ok()).unwrap_or(0);
        gauge(registry, "last_backup_timestamp_seconds", "Start of the zone's last scheduled backup, or 0", backup_s);
        let help = "Greatest difference from the clock of a live member";
        registry.register("clock_offset_seconds", help, ConstGauge::new(self.clock_offset.as_secs_f64()));
        let commit = crate::build::commit().unwrap_or("unknown").to_owned();
        set(&gauges(registry, "build_info", "Always 1"), [("version", self.version.clone()), ("commit", commit)], 1);

        let findings = gauges(registry, "findings", "Problems that `knot status` reports, by kind");
        for kind in findings::KINDS {
            let count = self.findings.iter().filter(|finding| finding.kind == *kind).count();
            set(&findings, [("kind", (*kind).to_owned())], to_u64(count));
        }

        let lags = gauges(registry, "replication_lag_seconds", "For how long a peer's data has differed");
        for (peer, lag) in &self.lags {
            set(&lags, [("peer", peer.name.clone()), ("id", peer.node.to_string())], lag.as_secs());
        }
    }
}

/// Counts the members by status. A status without members counts 0, so that its series does not vanish.
fn count_members(engine: &ServerEngine) -> BTreeMap<&'static str, u64> {
    let mut members = BTreeMap::from([("alive", 0), ("suspect", 0), ("failed", 0), ("left", 0), ("evicted", 0)]);
    for member in engine.members() {
        let is_evicted = engine.evicted().contains(&member.record.node);
        *members.entry(if is_evicted { "evicted" } else { status_name(member.status) }).or_insert(0) += 1;
    }
    members
}

/// Counts the members that are down and expected to return, by state.
fn count_missing(engine: &ServerEngine) -> BTreeMap<&'static str, u64> {
    let mut missing = BTreeMap::from([("stopped", 0), ("failed", 0)]);
    for member in engine.departures().missing() {
        *missing.entry(if member.stopped { "stopped" } else { "failed" }).or_insert(0) += 1;
    }
    missing
}

fn greatest_clock_offset(engine: &ServerEngine) -> Duration {
    let alive = engine.members().filter(|member| member.status == Status::Alive);
    let offset_ms = alive.filter_map(|member| Some(member.clock?.ahead_ms.unsigned_abs())).max();
    Duration::from_millis(offset_ms.unwrap_or(0))
}

fn register_leaves(registry: &mut Registry, role: &LeafRole) {
    if let Ok(hub) = role.hub() {
        gauge(registry, "leaves_connected", "Leaves connected to this server", to_u64(hub.connected()));
    }
    if let Ok(status) = role.uplink().map(|uplink| uplink.status()) {
        gauge(registry, "leaf_online", "1 if this leaf is connected", u64::from(status.online));
        gauge(registry, "leaf_waiting_changes", "Changes waiting for the cluster", status.waiting);
        gauge(registry, "leaf_refused_changes", "Changes that the cluster refused", status.refused);
        counter(registry, "leaf_sent_bytes", "Bytes sent to the cluster", status.bytes_sent);
        counter(registry, "leaf_received_bytes", "Bytes received from the cluster", status.bytes_received);
    }
}

fn register_trimming(registry: &mut Registry, trimming: Trimming) {
    gauge(
        registry,
        "history_held_back_seconds",
        "How long trimming has waited for other servers",
        trimming.held_back_s,
    );
    let awaited = gauges(registry, "history_held_back_by", "1 for each server that trimming waits for");
    for server in trimming.held_back_by {
        set(&awaited, [("server", server.name), ("state", server.state.to_owned())], 1);
    }

    counter(registry, "history_trimmed_changes", "Changes dropped from histories", trimming.trimmed_changes);
    counter(registry, "history_purged_documents", "Deleted documents removed completely", trimming.purged_documents);
    counter(registry, "healed_documents", "Damaged documents that were restored", trimming.healed_documents);
    gauge(registry, "unplaced_edits", "Edits that could not be merged", to_u64(trimming.unplaced));
    gauge(registry, "damaged_documents", "Documents that are damaged on this server", to_u64(trimming.damaged));
}
