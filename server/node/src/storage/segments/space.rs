//! How much of the disk a store takes, and the reserve that lets it empty a full one.
//!
//! ```text
//! | segments | free for all commits | for deletes | for compaction |
//! ```
//!
//! The first commit that does not fit into its part is refused, and the store is then *short*. Its engine now writes only
//! deletes, trims and purges, and those may use the next part. Only the few records of a start may use the last part. It
//! is as large as the largest segment, so a compaction can always copy one segment and then delete it.
//!
//! The free space that a file system reports can lag behind the writes, and an exact number can take a sync of the
//! whole disk. The [`Gauge`] therefore asks for that only when the difference could change a decision.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::Tuning;
use super::files::SegmentFolder;
use super::index::{Index, Usage};
use crate::marks::sometimes;

/// Beyond their smallest size, segments have this share of the store. That keeps the reserve of a small store small.
const SEGMENT_SHARE: u64 = 8;
/// The usual unit in which a file system allocates space.
pub(super) const BLOCK_BYTES: u64 = 4 << 10;
/// A write takes at most this many times its blocks, with its keys and the copies that the file system makes.
const WRITE_AMPLIFICATION_MAX: u64 = 2;

/// The space that the segments take.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Space {
    pub(super) live_bytes: u64,
    pub(super) garbage_bytes: u64,
    /// The size at which a new segment ends.
    pub(super) segment_bytes: u64,
    /// The size of the largest segment.
    largest_bytes: u64,
}

impl Space {
    pub(super) fn from_index(index: &Index, tuning: &Tuning) -> Self {
        let mut space = Self::default();
        for Usage { segment, live_bytes, .. } in index.usage() {
            space.live_bytes += live_bytes;
            space.garbage_bytes += u64::from(segment.end()).saturating_sub(*live_bytes);
            space.largest_bytes = space.largest_bytes.max(segment.end().into());
        }

        let share = (space.live_bytes + space.garbage_bytes) / SEGMENT_SHARE;
        Self { segment_bytes: share.clamp(tuning.segment_bytes_min.into(), tuning.segment_bytes.into()), ..space }
    }

    /// The space once a segment has grown to this size. A larger segment needs a larger reserve.
    pub(super) fn with_segment_of(self, bytes: u64) -> Self {
        Self { largest_bytes: self.largest_bytes.max(bytes), ..self }
    }

    /// What a compaction may need to copy segments of this size: their rows, a keys file and a longer manifest.
    pub(super) const fn copy_bytes(&self, data_bytes: u64) -> u64 {
        data_bytes + data_bytes / 4 + self.segment_bytes / 8
    }

    /// The part of the reserve that is kept for compaction.
    pub(super) const fn compaction_bytes(&self) -> u64 {
        self.copy_bytes(self.largest_bytes)
    }

    /// The part of the reserve that is kept for deletes.
    const fn deletes_bytes(&self) -> u64 {
        self.segment_bytes / 4
    }

    pub(super) const fn reserve_bytes(&self) -> u64 {
        self.compaction_bytes() + self.deletes_bytes()
    }

    /// The free space that ends a shortage: the reserve, and room for more than a few commits.
    pub(super) const fn recovery_bytes(&self) -> u64 {
        self.reserve_bytes() + self.deletes_bytes()
    }

    /// Under load, a compaction waits for this. It then writes at most two bytes for each that it frees.
    pub(super) const fn has_much_garbage(&self, tuning: &Tuning) -> bool {
        self.garbage_bytes > self.live_bytes / 2 + tuning.garbage_bytes
    }
}

/// Measures the free space.
#[derive(Debug, Default)]
pub(super) struct Gauge {
    /// The most that the store's writes have taken since the last exact measurement.
    unmeasured_bytes: AtomicU64,
}

impl Gauge {
    /// Call after each write to a data file.
    pub(super) fn on_written(&self, bytes: u64) {
        self.unmeasured_bytes.fetch_add((bytes + BLOCK_BYTES) * WRITE_AMPLIFICATION_MAX, Ordering::Relaxed);
    }

    /// The free space. It is exact unless the disk surely has `needed_bytes`.
    pub(super) fn free_bytes(&self, folder: &dyn SegmentFolder, needed_bytes: u64) -> Option<u64> {
        let reported_bytes = folder.free_bytes()?;
        let unmeasured_bytes = self.unmeasured_bytes.load(Ordering::Relaxed);
        if reported_bytes.saturating_sub(unmeasured_bytes) >= needed_bytes {
            return Some(reported_bytes);
        }

        // Other threads must stay in doubt until the measurement is done, and their later writes still count.
        let exact_bytes = folder.exact_free_bytes();
        let subtract = |bytes: u64| Some(bytes.saturating_sub(unmeasured_bytes));
        let _ = self.unmeasured_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
        exact_bytes
    }
}

/// Decides which commits may use the free space.
#[derive(Debug, Default)]
pub(super) struct Reserve {
    is_short: AtomicBool,
    /// What a compaction has copied from segments that it has yet to delete.
    borrowed_bytes: AtomicU64,
    /// The size that the segment which a compaction is writing may reach.
    output_bytes: AtomicU64,
}

impl Reserve {
    pub(super) fn is_short(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }

    /// A store that opens without spare room is short at once, so that its first deletes are not refused.
    pub(super) fn begin(&self, space: &Space, free_bytes: u64) {
        self.is_short.store(self.spare_bytes(space, free_bytes) == 0, Ordering::Relaxed);
    }

    /// The free space that a commit must leave.
    pub(super) fn kept_bytes(&self, space: &Space) -> u64 {
        if self.is_short() { space.compaction_bytes() } else { space.reserve_bytes() }
    }

    /// Whether a commit of this size may be written. A refusal makes the store short.
    pub(super) fn admits(&self, space: &Space, free_bytes: u64, commit_bytes: u64) -> bool {
        let fits = self.usable(space, free_bytes) >= self.kept_bytes(space) + commit_bytes;
        self.is_short.fetch_or(!fits, Ordering::Relaxed);
        fits
    }

    /// Ends a shortage once the disk has [room](Space::recovery_bytes) again. Returns whether it has.
    pub(super) fn recover(&self, space: &Space, free_bytes: u64) -> bool {
        if self.usable(space, free_bytes) < space.recovery_bytes() {
            return false;
        }
        sometimes!("store shortage ended", self.is_short());
        self.is_short.swap(false, Ordering::Relaxed)
    }

    /// What all commits may still use.
    pub(super) fn spare_bytes(&self, space: &Space, free_bytes: u64) -> u64 {
        self.usable(space, free_bytes).saturating_sub(space.reserve_bytes())
    }

    /// Records that a compaction writes this much into its part of the reserve.
    pub(super) fn borrow(&self, bytes: u64) {
        self.borrowed_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn output_bytes(&self) -> u64 {
        self.output_bytes.load(Ordering::Relaxed)
    }

    /// Announces the size of a compaction's new segment. If that becomes the largest, commits must leave a larger reserve
    /// before it exists. The store would otherwise lack room for deletes afterwards.
    pub(super) fn expect_output(&self, bytes: u64) {
        self.output_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Call once a compaction's old segments, or its unfinished copy, are deleted.
    pub(super) fn return_borrowed(&self) {
        self.borrowed_bytes.store(0, Ordering::Relaxed);
        self.expect_output(0);
    }

    /// Counts what a running compaction has copied as free, because it comes out of the compaction's own part.
    fn usable(&self, space: &Space, free_bytes: u64) -> u64 {
        free_bytes.saturating_add(self.borrowed_bytes.load(Ordering::Relaxed).min(space.compaction_bytes()))
    }
}
