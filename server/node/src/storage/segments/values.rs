//! Reads the stored values of many documents with few system calls.
//!
//! A lookup needs two rows of each document: its value, and the *record* with its name and heads. They are usually in
//! one *entry* of a file, and the entries of documents that were written together are close to each other. So a lookup
//! first locates all entries, and then reads each *stretch* of neighbours at once:
//!
//! ```text
//! file        [c][a][ ][d][ ][ ][ ][ ][ ][ ][ ][ ][b]     the lookup wants a, b, c and d
//! stretches   `----------'                        `-'
//! ```
//!
//! A damaged row counts as missing here. The engine's own read or the scrub reports it.

use std::cell::OnceCell;
use std::sync::Arc;

use bytes::Bytes;

use knot_engine::knob;

use super::entry::Entry;
use super::health::Health;
use super::index::{Extent, Index};
use super::log::Log;
use super::rows::{Group, RECORD, VALUE};
use super::segment::Segment;
use crate::storage::store::{Place, ValueLookup, take_lookups};

/// A lookup takes no further document once its entries have this size.
const ENTRIES_BYTES_MAX: usize = 256 << 10;
/// Copying this many unwanted bytes between two entries costs less than another system call.
const GAP_BYTES_MAX: u32 = 2 << 10;
/// A larger read takes too long for a caller that must not block, even from the page cache. Only a stretch of one entry
/// can exceed it.
const STRETCH_BYTES_MAX: u32 = 64 << 10;

/// Implements [`Storage::look_up_values`](crate::storage::Storage::look_up_values).
pub(super) fn look_up(log: &Log, places: &[Place], bytes_max: usize, may_block: bool) -> Vec<ValueLookup> {
    if log.health.check().is_err() {
        return vec![ValueLookup::Missing; places.len()];
    }

    // The stretches keep their segments readable, so commits need not wait for the reads.
    let index = log.index();
    let documents = locate_first(&index, places);
    let reader = StretchReader { stretches: stretches_of(&index, &documents), health: &log.health, may_block };
    drop(index);

    let lookups =
        documents.iter().map(|extents| extents.map_or(ValueLookup::Missing, |extents| reader.look_up(extents)));
    take_lookups(lookups, bytes_max)
}

/// The entries that hold the two rows of a document. They differ if the value was stored later.
#[derive(Clone, Copy)]
struct ValueExtents {
    value: Extent,
    record: Extent,
}

impl ValueExtents {
    /// Returns `None` unless the document has both rows.
    fn locate(index: &Index, place: &Place) -> Option<Self> {
        let mut runs = index.documents_from(*place, VALUE).take_while(|run| run.group == Group::Document(*place));
        let value = runs.next().filter(|run| run.rows.contains(&VALUE))?;
        if value.rows.contains(&RECORD) {
            return Some(Self { value: value.extent, record: value.extent });
        }

        let record = runs.next().filter(|run| run.rows.contains(&RECORD))?;
        Some(Self { value: value.extent, record: record.extent })
    }

    fn distinct(self) -> impl Iterator<Item = Extent> {
        std::iter::once(self.value).chain((self.record != self.value).then_some(self.record))
    }
}

/// Locates the first of `places`, up to [`ENTRIES_BYTES_MAX`].
fn locate_first(index: &Index, places: &[Place]) -> Vec<Option<ValueExtents>> {
    let mut documents = Vec::with_capacity(places.len());
    let mut bytes = 0;
    for place in places {
        let extents = ValueExtents::locate(index, place);
        documents.push(extents);

        bytes += extents.into_iter().flat_map(ValueExtents::distinct).map(|entry| entry.bytes as usize).sum::<usize>();
        if bytes >= knob!("store_lookup_bytes", ENTRIES_BYTES_MAX) {
            break;
        }
    }
    documents
}

/// A part of a file that is read at once, when the first of its entries is needed.
struct Stretch {
    segment: Arc<Segment>,
    extent: Extent,
    /// Holds `None` if the read would block, and no bytes if it has failed.
    bytes: OnceCell<Option<Vec<u8>>>,
}

/// Covers the entries of `documents` with stretches, in the order of the files.
fn stretches_of(index: &Index, documents: &[Option<ValueExtents>]) -> Vec<Stretch> {
    let mut entries: Vec<Extent> = documents.iter().flatten().flat_map(|extents| extents.distinct()).collect();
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
    stretches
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

struct StretchReader<'a> {
    stretches: Vec<Stretch>,
    health: &'a Health,
    may_block: bool,
}

impl StretchReader<'_> {
    fn look_up(&self, extents: ValueExtents) -> ValueLookup {
        let mut value = None;
        let mut record = None;
        for extent in extents.distinct() {
            let stretch = self.stretch_with(extent);
            let Some(bytes) = stretch.bytes.get_or_init(|| self.read(stretch)) else { return ValueLookup::WouldBlock };

            let start = (extent.offset - stretch.extent.offset) as usize;
            let bytes = bytes.get(start..start + extent.bytes as usize).unwrap_or_default();
            let Some(entry) = Entry::parse(bytes, stretch.segment.entry_seed(extent.offset)) else { break };

            // An entry may also hold an outdated version of the other row.
            if extent == extents.value {
                value = entry.value();
            }
            if extent == extents.record {
                record = entry.record().map(|(_, record)| Bytes::copy_from_slice(record));
            }
        }
        record.zip(value).map_or(ValueLookup::Missing, |(record, value)| ValueLookup::Found { record, value })
    }

    fn stretch_with(&self, entry: Extent) -> &Stretch {
        let after = self.stretches.partition_point(|stretch| start_of(&stretch.extent) <= start_of(&entry));
        &self.stretches[after - 1]
    }

    fn read(&self, Stretch { segment, extent, .. }: &Stretch) -> Option<Vec<u8>> {
        if self.may_block {
            Some(self.health.guard(|| segment.read(*extent)).unwrap_or_default())
        } else if extent.bytes <= knob!("store_stretch_bytes", STRETCH_BYTES_MAX) {
            segment.read_cached(*extent)
        } else {
            None
        }
    }
}
