//! What a store tells operators about itself.

use std::time::Duration;

/// The figures of an open store. Counts begin when it is opened.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreStats {
    /// An estimate of what a compaction would keep.
    pub live_bytes: u64,
    pub garbage_bytes: u64,
    pub segments: usize,
    /// The disk's free space, if the file system reports it.
    pub free_bytes: Option<u64>,
    /// The part of the free space that is kept for compaction and deletes.
    pub reserve_bytes: u64,
    pub compactions: u64,
    pub failed_compactions: u64,
    pub has_last_compaction_failed: bool,
    /// While a compaction runs or is requested: the size of the segments that it has finished, and of all its segments.
    pub compacting: Option<(u64, u64)>,
    /// The data has an earlier format, and the other figures are zero.
    pub is_converting: bool,
    pub failed_conversions: u64,
    pub syncs: SyncTimes,
}

/// How long the syncs of commits have taken.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default)]
pub struct SyncTimes {
    /// A histogram with one bucket for each of [`SyncTimes::BOUNDS_US`], and a last one for slower syncs. It is not
    /// cumulative.
    pub counts: [u64; Self::BOUNDS_US.len() + 1],
    pub total: Duration,
    pub longest: Duration,
}

impl SyncTimes {
    pub const BOUNDS_US: [u32; 10] = [250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 100_000, 500_000, 2_500_000];

    #[must_use]
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    pub(super) fn add(&mut self, took: Duration) {
        let bucket = Self::BOUNDS_US.partition_point(|bound| u128::from(*bound) < took.as_micros());
        self.counts[bucket] += 1;
        self.total += took;
        self.longest = self.longest.max(took);
    }
}
