//! The files in which one server keeps its data.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `GET /api/store` and `POST /api/store/compact`. The counters reset on restart.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct StoreStatus {
    /// An estimate of what a compaction would keep, retained history included.
    pub live_bytes: u64,
    /// An estimate of what it would free.
    pub garbage_bytes: u64,
    /// The number of segments.
    pub segments: usize,
    /// The free space on the disk. Null if the file system does not tell.
    pub free_bytes: Option<u64>,
    /// The part of the free space that only compaction and deletes may use.
    pub reserve_bytes: u64,
    /// The compaction that is running or about to begin. Null if there is none.
    pub compaction: Option<CompactionProgress>,
    /// Compactions that have finished.
    pub compactions: u64,
    /// Compactions that have failed, usually for lack of space.
    pub failed_compactions: u64,
    /// Whether the last compaction has failed.
    pub compaction_failing: bool,
    /// Whether the data still has an earlier format. The sizes are zero until it is converted.
    pub converting: bool,
    /// Attempts at that conversion that have failed.
    pub failed_conversions: u64,
    /// The mean time that the disk took to sync a commit, in milliseconds.
    pub sync_mean_ms: f64,
    /// The longest such time.
    pub sync_max_ms: f64,
}

/// How far a compaction has got.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct CompactionProgress {
    /// The size of the old segments that it has replaced.
    pub done_bytes: u64,
    /// The size of all old segments. Zero until it has begun.
    pub total_bytes: u64,
}
