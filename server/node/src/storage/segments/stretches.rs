//! Reads many entries with few system calls.
//!
//! The entries of documents that were written together are close to each other. So a reader first locates all entries,
//! and then reads each *stretch* of neighbours at once:
//!
//! ```text
//! file        [c][a][ ][d][ ][ ][ ][ ][ ][ ][ ][ ][b]     the reader wants a, b, c and d
//! stretches   `----------'                        `-'
//! ```

use std::cell::OnceCell;
use std::sync::Arc;

use knot_engine::knob;

use super::entry::Entry;
use super::index::{Extent, Index};
use super::segment::Segment;

/// Copying this many unwanted bytes between two entries costs less than another system call.
const GAP_BYTES_MAX: u32 = 2 << 10;
/// A larger read takes too long for a caller that must not block, even from the page cache. Only a stretch of one entry
/// can exceed it.
const STRETCH_BYTES_MAX: u32 = 64 << 10;

/// The stretches that cover some entries, in the order of the files. They keep their segments readable, so commits need
/// not wait for the reads.
pub(super) struct Stretches(Vec<Stretch>);

/// A part of a file that is read at once, when the first of its entries is needed.
struct Stretch {
    segment: Arc<Segment>,
    extent: Extent,
    bytes: OnceCell<Vec<u8>>,
}

impl Stretches {
    pub(super) fn new(index: &Index, mut entries: Vec<Extent>) -> Self {
        entries.sort_unstable_by_key(start_of);

        let mut stretches: Vec<Stretch> = Vec::new();
        for entry in entries {
            if let Some(last) = stretches.last_mut()
                && let Some(joined) = join(last.extent, entry)
            {
                last.extent = joined;
            } else {
                let segment = index.segment(entry.segment).clone();
                stretches.push(Stretch { segment, extent: entry, bytes: OnceCell::new() });
            }
        }
        Self(stretches)
    }

    /// One of the entries, or `None` if its head is damaged. `read` reads its stretch, unless that has been done.
    pub(super) fn entry<E>(
        &self,
        entry: Extent,
        read: impl FnOnce(&Segment, Extent) -> Result<Vec<u8>, E>,
    ) -> Result<Option<Entry<'_>>, E> {
        let after = self.0.partition_point(|stretch| start_of(&stretch.extent) <= start_of(&entry));
        let Stretch { segment, extent, bytes } = &self.0[after - 1];
        let bytes = match bytes.get() {
            Some(bytes) => bytes,
            None => {
                let read = read(segment, *extent)?;
                bytes.get_or_init(|| read)
            }
        };

        let start = (entry.offset - extent.offset) as usize;
        let bytes = bytes.get(start..start + entry.bytes as usize).unwrap_or_default();
        Ok(Entry::parse(bytes, segment.entry_seed(entry.offset)))
    }
}

/// Reads a stretch if that takes no time: it is short, and in the page cache.
pub(super) fn read_without_blocking(segment: &Segment, stretch: Extent) -> Option<Vec<u8>> {
    if stretch.bytes > knob!("store_stretch_bytes", STRETCH_BYTES_MAX) {
        return None;
    }
    segment.read_cached(stretch)
}

/// Extends a stretch to the end of a later entry, if the limits allow that.
fn join(stretch: Extent, entry: Extent) -> Option<Extent> {
    if stretch.segment != entry.segment {
        return None;
    }

    let distance = entry.offset - stretch.offset;
    let bytes = distance + entry.bytes;
    let is_near = distance.saturating_sub(stretch.bytes) <= GAP_BYTES_MAX;
    (is_near && bytes <= knob!("store_stretch_bytes", STRETCH_BYTES_MAX)).then_some(Extent { bytes, ..stretch })
}

/// Orders extents by segment and offset.
fn start_of(extent: &Extent) -> u64 {
    (u64::from(extent.segment) << u32::BITS) | u64::from(extent.offset)
}
