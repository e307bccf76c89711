//! Prometheus metrics. No state is global, so one process can run many servers.

mod store;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use knot_engine::membership::Status;
use knot_engine::{CatchUpStatus, ExpiryStatus, ZoneBytes};
use knot_node::handle::ServerEngine;
use knot_node::os::resident_bytes;
use knot_node::storage::StoreStats;
use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::api::member_status::status_name;
use crate::leaf_role::LeafRole;
use crate::trimming::Trimming;

const LATENCY_BUCKETS_S: [f64; 12] =
    [0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.1, 0.5, 2.5, 10.0];

/// Request labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Route {
    method: &'static str,
    route: &'static str,
}

impl Route {
    /// `route` is a path pattern, not a concrete path.
    #[must_use]
    pub fn new(method: &Method, route: &'static str) -> Self {
        const METHODS: [&str; 6] = ["GET", "PUT", "PATCH", "DELETE", "POST", "HEAD"];
        Self { method: METHODS.into_iter().find(|name| *name == method.as_str()).unwrap_or("other"), route }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    method: &'static str,
    route: &'static str,
    status: u16,
}

/// One server's metrics.
#[derive(Debug)]
pub struct Metrics {
    requests: Family<ResponseLabels, Counter>,
    latency: Histogram,
    connections: Gauge,
    refused: Counter,
    conflicts: Gauge,
    failing_tasks: Gauge,
    zones_without_backup: Gauge,
    stalled_members: Gauge,
    unmet_peers: Gauge,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            requests: Family::default(),
            latency: Histogram::new(LATENCY_BUCKETS_S),
            connections: Gauge::default(),
            refused: Counter::default(),
            conflicts: Gauge::default(),
            failing_tasks: Gauge::default(),
            zones_without_backup: Gauge::default(),
            stalled_members: Gauge::default(),
            unmet_peers: Gauge::default(),
        }
    }
}

impl Metrics {
    /// Records a response.
    pub fn on_response(&self, Route { method, route }: Route, status: StatusCode, took: Duration) {
        self.requests.get_or_create(&ResponseLabels { method, route, status: status.as_u16() }).inc();
        self.latency.observe(took.as_secs_f64());
    }

    /// Sets the open connection count.
    pub fn set_connections(&self, open: usize) {
        self.connections.set(i64::try_from(open).unwrap_or(i64::MAX));
    }

    /// Sets the conflicted document count.
    pub fn set_conflicts(&self, documents: usize) {
        self.conflicts.set(i64::try_from(documents).unwrap_or(i64::MAX));
    }

    /// Sets the count of tasks that failed or have no coordinator.
    pub fn set_failing_tasks(&self, tasks: usize) {
        self.failing_tasks.set(i64::try_from(tasks).unwrap_or(i64::MAX));
    }

    pub(crate) fn set_stalled_members(&self, members: usize) {
        self.stalled_members.set(i64::try_from(members).unwrap_or(i64::MAX));
    }

    pub(crate) fn set_unmet_peers(&self, peers: usize) {
        self.unmet_peers.set(i64::try_from(peers).unwrap_or(i64::MAX));
    }

    pub(crate) fn set_zones_without_backup(&self, zones: usize) {
        self.zones_without_backup.set(i64::try_from(zones).unwrap_or(i64::MAX));
    }

    /// Counts a refused connection.
    pub fn on_connection_refused(&self) {
        self.refused.inc();
    }

    /// Encodes OpenMetrics text. The certificate expiry is Unix time.
    #[must_use]
    pub fn encode(&self, engine: EngineSample, certificate_expires_s: Option<u64>) -> String {
        let mut registry = Registry::with_prefix("knot");
        self.register(&mut registry);
        if let Some(expires_s) = certificate_expires_s {
            let help = "Expiry of the HTTP API certificate, as Unix time";
            let gauge = WideGauge::default();
            gauge.set(expires_s);
            registry.register_with_unit("tls_certificate_expiry_timestamp", help, Unit::Seconds, gauge);
        }
        engine.register(&mut registry);
        let mut text = String::with_capacity(16 << 10);
        // Writing to a string cannot fail.
        let _ = text::encode(&mut text, &registry);
        text
    }

    fn register(&self, registry: &mut Registry) {
        registry.register("http_requests", "HTTP requests handled", self.requests.clone());
        registry.register_with_unit(
            "http_request_duration",
            "Time from request headers to response headers",
            Unit::Seconds,
            self.latency.clone(),
        );
        registry.register("http_connections", "Open HTTP connections", self.connections.clone());
        registry.register("http_connections_refused", "HTTP connections refused at the limit", self.refused.clone());
        let help = "Documents with unresolved conflicts";
        registry.register("conflicts", help, self.conflicts.clone());
        let help = "Configured tasks, such as backups, that failed or have no coordinator";
        registry.register("tasks_failing", help, self.failing_tasks.clone());
        let help = "Zones that schedule no backup, although another zone does";
        registry.register("zones_without_backup", help, self.zones_without_backup.clone());
        let help = "Live members with which replication makes no progress";
        registry.register("members_stalled", help, self.stalled_members.clone());
        let help = "Configured peers that have not led to another server, until this server has met its cluster";
        registry.register("peers_unmet", help, self.unmet_peers.clone());
        if let Some(bytes) = resident_bytes() {
            gauge(registry, "process_resident_memory_bytes", "Resident memory size", bytes);
        }
    }
}

/// A snapshot of engine counters.
#[derive(Debug, Default)]
pub struct EngineSample {
    traffic: Vec<(&'static str, &'static str, u64, u64)>,
    zones: Vec<ZoneBytes>,
    documents_to_fetch: u64,
    drops: Vec<(&'static str, u64)>,
    work: Vec<(&'static str, &'static str, u64)>,
    queues: Vec<(&'static str, u64, u64)>,
    scopes: Vec<(String, u64, u64)>,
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
    /// Unix time.
    last_backup_ms: Option<i64>,
    /// The greatest difference from the clock of a live member.
    clock_offset: Duration,
    version: String,
}

impl EngineSample {
    /// Samples `engine`.
    #[must_use]
    pub fn of(engine: &ServerEngine) -> Self {
        let stats = engine.stats();
        let sent = stats.sent.iter().map(|(kind, traffic)| ("sent", *kind, traffic.messages, traffic.bytes));
        let received =
            stats.received.iter().map(|(kind, traffic)| ("received", *kind, traffic.messages, traffic.bytes));
        let mut members = BTreeMap::from([("alive", 0), ("suspect", 0), ("failed", 0), ("left", 0), ("evicted", 0)]);
        for member in engine.members() {
            let is_evicted = engine.evicted().contains(&member.record.node);
            *members.entry(if is_evicted { "evicted" } else { status_name(member.status) }).or_insert(0) += 1;
        }
        let mut missing = BTreeMap::from([("stopped", 0), ("failed", 0)]);
        for member in engine.departures().missing() {
            *missing.entry(if member.stopped { "stopped" } else { "failed" }).or_insert(0) += 1;
        }
        let alive = engine.members().filter(|member| member.status == Status::Alive);
        let offset_ms = alive.filter_map(|member| Some(member.clock?.ahead_ms.unsigned_abs())).max();
        Self {
            traffic: sent.chain(received).collect(),
            zones: engine.bytes_by_zone(),
            documents_to_fetch: 0,
            drops: stats.drops.iter().map(|(reason, count)| (*reason, *count)).collect(),
            work: vec![
                ("edits", "Edit requests", stats.edits),
                ("reads", "Read requests", stats.reads),
                ("changes_authored", "Local changes persisted", stats.changes_authored),
                ("changes_received", "Remote changes persisted", stats.changes_received),
                ("batches", "Batches persisted", stats.batches),
                ("repairs", "Repairs started", stats.repairs),
                ("quarantines", "Changes quarantined", stats.quarantined),
                ("suspicions", "Suspicions raised by this server", stats.suspicions),
                ("refutations", "Suspicions refuted by this server", stats.refutations),
            ],
            queues: engine.queues().iter().map(|queue| (queue.name, wide(queue.depth), wide(queue.limit))).collect(),
            scopes: engine
                .scopes()
                .into_iter()
                .map(|scope| (scope.scope.to_string(), scope.documents, scope.deleted))
                .collect(),
            members,
            missing,
            quarantined: engine.quarantined_changes(),
            sequence: engine.sequence(),
            disk_full: engine.is_disk_full(),
            leaf_role: LeafRole::None,
            trimming: Trimming::default(),
            expiry: ExpiryStatus::default(),
            index_bytes: 0,
            store: None,
            last_backup_ms: None,
            clock_offset: Duration::from_millis(offset_ms.unwrap_or(0)),
            version: engine.me().record.version.clone(),
        }
    }

    pub(crate) fn with_leaves(self, leaf_role: &LeafRole) -> Self {
        Self { leaf_role: leaf_role.clone(), ..self }
    }

    pub(crate) fn with_stored_reads(mut self, count: u64) -> Self {
        self.work.push(("stored_reads", "Documents read from stored values", count));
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

    pub(crate) fn with_store(self, store: Option<StoreStats>) -> Self {
        Self { store, ..self }
    }

    pub(crate) fn with_last_backup(self, last_backup_ms: Option<i64>) -> Self {
        Self { last_backup_ms, ..self }
    }

    pub(crate) fn with_index_bytes(self, index_bytes: usize) -> Self {
        Self { index_bytes, ..self }
    }

    fn register(self, registry: &mut Registry) {
        let messages = counters(registry, "messages", "Protocol messages by direction and kind");
        let bytes = counters(registry, "message_bytes", "Bytes of protocol messages by direction and kind");
        for (direction, kind, count, length) in self.traffic {
            let labels = [("direction", direction), ("kind", kind)];
            messages.get_or_create(&labels.into()).inc_by(count);
            bytes.get_or_create(&labels.into()).inc_by(length);
        }
        let zones = Family::<OwnedLabels, Counter>::default();
        registry.register("zone_bytes", "Bytes of frames by direction and by the zone of the peer", zones.clone());
        for ZoneBytes { zone, sent, received, .. } in self.zones {
            for (direction, bytes) in [("sent", sent), ("received", received)] {
                zones.get_or_create(&vec![("direction", direction.to_owned()), ("zone", zone.clone())]).inc_by(bytes);
            }
        }
        gauge(registry, "catch_up_documents_left", "Documents that a repair has yet to fetch", self.documents_to_fetch);
        let drops = counters(registry, "drops", "Dropped items by reason");
        for (reason, count) in self.drops {
            drops.get_or_create(&vec![("reason", reason)]).inc_by(count);
        }
        for (name, help, count) in self.work {
            counter(registry, name, help, count);
        }
        let depth = gauges(registry, "queue_depth", "Entries in each bounded queue");
        let limit = gauges(registry, "queue_limit", "Capacity of each queue");
        for (name, entries, most) in self.queues {
            set(&depth, [("queue", name.to_owned())], entries);
            set(&limit, [("queue", name.to_owned())], most);
        }
        let documents = gauges(registry, "documents", "Documents by scope and state");
        for (scope, live, deleted) in self.scopes {
            set(&documents, [("scope", scope.clone()), ("state", "live".to_owned())], live);
            set(&documents, [("scope", scope), ("state", "deleted".to_owned())], deleted);
        }
        let members = gauges(registry, "members", "Members by status as this server sees them");
        for (status, count) in self.members {
            set(&members, [("status", status.to_owned())], count);
        }
        let missing = gauges(registry, "members_missing", "Members that are down and expected to return, by state");
        for (state, count) in self.missing {
            set(&missing, [("state", state.to_owned())], count);
        }
        gauge(registry, "quarantined_changes", "Changes in quarantine", self.quarantined);
        gauge(registry, "sequence", "Document updates persisted on this server", self.sequence);
        gauge(registry, "disk_full", "1 if the disk is full", u64::from(self.disk_full));
        gauge(registry, "index_bytes", "Estimated memory of all indexes", wide(self.index_bytes));
        let ExpiryStatus { expiring, expired, overdue, lacks_replicas, .. } = self.expiry;
        gauge(registry, "expiring_documents", "Documents that have a deadline", wide(expiring));
        counter(registry, "expired_documents", "Documents that this server deleted at their deadline", expired);
        gauge(registry, "expiry_overdue_seconds", "How long ago the first deadline passed", overdue.as_secs());
        gauge(registry, "expiry_stopped", "1 if too few servers are alive to delete documents", lacks_replicas.into());
        let backup_s = self.last_backup_ms.and_then(|ms| u64::try_from(ms / 1_000).ok()).unwrap_or(0);
        gauge(registry, "last_backup_timestamp_seconds", "Start of the zone's last scheduled backup, or 0", backup_s);
        let help = "Greatest difference from the clock of a live member";
        registry.register("clock_offset_seconds", help, ConstGauge::new(self.clock_offset.as_secs_f64()));
        let commit = crate::build::commit().unwrap_or("unknown").to_owned();
        set(&gauges(registry, "build_info", "Always 1"), [("version", self.version), ("commit", commit)], 1);
        self.store.iter().for_each(|stats| store::register(registry, stats));
        register_leaves(registry, &self.leaf_role);
        register_trimming(registry, self.trimming);
    }
}

fn register_leaves(registry: &mut Registry, role: &LeafRole) {
    if let Ok(hub) = role.hub() {
        gauge(registry, "leaves_connected", "Leaves connected to this server", wide(hub.connected()));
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
    gauge(registry, "unplaced_edits", "Edits that could not be merged", wide(trimming.unplaced));
    gauge(registry, "damaged_documents", "Documents that are damaged on this server", wide(trimming.damaged));
}

type Labels = Vec<(&'static str, &'static str)>;
type OwnedLabels = Vec<(&'static str, String)>;
type WideGauge = Gauge<u64, AtomicU64>;

fn counter(registry: &mut Registry, name: &str, help: &str, count: u64) {
    let counter: Counter = Counter::default();
    counter.inc_by(count);
    registry.register(name, help, counter);
}

fn counters(registry: &mut Registry, name: &str, help: &str) -> Family<Labels, Counter> {
    let family = Family::default();
    registry.register(name, help, family.clone());
    family
}

fn gauges(registry: &mut Registry, name: &str, help: &str) -> Family<OwnedLabels, WideGauge> {
    let family = Family::default();
    registry.register(name, help, family.clone());
    family
}

fn set<const N: usize>(family: &Family<OwnedLabels, WideGauge>, labels: [(&'static str, String); N], value: u64) {
    family.get_or_create(&labels.into()).set(value);
}

fn gauge(registry: &mut Registry, name: &str, help: &str, value: u64) {
    let gauge = WideGauge::default();
    gauge.set(value);
    registry.register(name, help, gauge);
}

fn wide(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_route_not_by_key() {
        let metrics = Metrics::default();
        for _ in 0..2 {
            let route = Route::new(&Method::PUT, "/api/documents/{collection}/{key}");
            metrics.on_response(route, StatusCode::CREATED, Duration::from_micros(300));
        }
        let text = metrics.encode(EngineSample::default(), Some(7));
        let line = r#"knot_http_requests_total{method="PUT",route="/api/documents/{collection}/{key}",status="201"} 2"#;
        assert!(text.contains(line), "{text}");
        assert!(text.contains("knot_http_request_duration_seconds_count 2"), "{text}");
        assert!(text.contains("knot_tls_certificate_expiry_timestamp_seconds 7"), "{text}");
        assert!(text.ends_with("# EOF\n"), "{text}");
    }

    #[test]
    fn unknown_methods_count_as_other() {
        let method = Method::from_bytes(b"BREW").unwrap();
        assert_eq!(Route::new(&method, "other"), Route { method: "other", route: "other" });
    }
}
