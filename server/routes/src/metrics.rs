//! Prometheus metrics. No state is global, so one process can run many servers.
//!
//! [`Metrics`] holds what the HTTP server counts. An [`EngineSample`] holds what is read from the engine for one
//! scrape.

mod sample;
mod store;

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use knot_node::os::resident_bytes;
use prometheus_client::encoding::{EncodeLabelSet, text};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

pub use self::sample::EngineSample;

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
            let gauge = U64Gauge::default();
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

type Labels = Vec<(&'static str, &'static str)>;
type OwnedLabels = Vec<(&'static str, String)>;
type U64Gauge = Gauge<u64, AtomicU64>;

/// Registers a counter with a fixed value.
fn counter(registry: &mut Registry, name: &str, help: &str, count: u64) {
    let counter: Counter = Counter::default();
    counter.inc_by(count);
    registry.register(name, help, counter);
}

/// Registers a family of counters, which the caller fills.
fn counters(registry: &mut Registry, name: &str, help: &str) -> Family<Labels, Counter> {
    let family = Family::default();
    registry.register(name, help, family.clone());
    family
}

/// Registers a family of gauges, which the caller fills.
fn gauges(registry: &mut Registry, name: &str, help: &str) -> Family<OwnedLabels, U64Gauge> {
    let family = Family::default();
    registry.register(name, help, family.clone());
    family
}

fn set<const N: usize>(family: &Family<OwnedLabels, U64Gauge>, labels: [(&'static str, String); N], value: u64) {
    family.get_or_create(&labels.into()).set(value);
}

/// Registers a gauge with a fixed value.
fn gauge(registry: &mut Registry, name: &str, help: &str, value: u64) {
    let gauge = U64Gauge::default();
    gauge.set(value);
    registry.register(name, help, gauge);
}

fn to_u64(count: usize) -> u64 {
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
