//! The metrics of the store.

use std::fmt;

use knot_node::storage::{StoreStats, SyncTimes};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::{counter, gauge, to_u64};

pub(super) fn register(registry: &mut Registry, stats: &StoreStats) {
    let registry = registry.sub_registry_with_prefix("store");
    gauge(registry, "live_bytes", "What a compaction would keep", stats.live_bytes);
    gauge(registry, "garbage_bytes", "What a compaction would free", stats.garbage_bytes);
    gauge(registry, "segments", "Segments of the store", to_u64(stats.segments));
    if let Some(free_bytes) = stats.free_bytes {
        gauge(registry, "free_bytes", "Free space on the data disk", free_bytes);
    }
    gauge(registry, "reserve_bytes", "Free space that only compaction and deletes may use", stats.reserve_bytes);

    counter(registry, "compactions", "Compactions that finished", stats.compactions);
    counter(registry, "compaction_failures", "Compactions that failed", stats.failed_compactions);
    gauge(registry, "converting", "1 while the data has an earlier format", stats.is_converting.into());
    counter(registry, "conversion_failures", "Attempts to convert the data that failed", stats.failed_conversions);
    registry.register("sync_duration_seconds", "Time that the disk took to sync a commit", SyncHistogram(stats.syncs));
}

/// Encodes the buckets into which the store has counted its syncs.
#[derive(Debug)]
struct SyncHistogram(SyncTimes);

impl EncodeMetric for SyncHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = SyncTimes::BOUNDS_US.into_iter().map(|us| f64::from(us) / 1e6).chain([f64::INFINITY]);
        let buckets: Vec<(f64, u64)> = bounds.zip(self.0.counts).collect();
        encoder.encode_histogram::<NoLabelSet>(self.0.total.as_secs_f64(), self.0.count(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
