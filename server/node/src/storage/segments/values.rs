//! Reads the stored values of many documents, in [stretches](super::stretches).
//!
//! A lookup needs two rows of each document: its value, and the *record* with its name and heads. They are usually in
//! one *entry* of a file.
//!
//! A damaged row counts as missing here. The engine's own read or the scrub reports it.

use knot_engine::knob;

use super::health::Health;
use super::index::{Extent, Index, Run};
use super::log::Log;
use super::rows::{RECORD, VALUE};
use super::segment::Segment;
use super::stretches::{Stretches, read_without_blocking};
use crate::storage::store::{Place, ValueRows, ValueVisitor};

/// A lookup takes no further document once its entries have this size.
const ENTRIES_BYTES_MAX: usize = 256 << 10;

/// Implements [`Storage::visit_values`](crate::storage::Storage::visit_values).
pub(super) fn visit(log: &Log, places: &[Place], may_block: bool, visit: ValueVisitor<'_>) {
    if log.health.check().is_err() {
        let _ = places.iter().try_for_each(|_| visit(ValueRows::Missing));
        return;
    }

    let index = log.index();
    let documents = locate_first(&index, places);
    let entries = documents.iter().flatten().flat_map(|extents| extents.distinct()).collect();
    let reader = ValueReader { stretches: Stretches::new(&index, entries), health: &log.health, may_block };
    drop(index);

    let mut scratch = Vec::new();
    for extents in documents {
        let rows = match extents {
            Some(extents) => reader.read(extents, &mut scratch).unwrap_or(ValueRows::WouldBlock),
            None => ValueRows::Missing,
        };
        if visit(rows).is_break() {
            return;
        }
    }
}

/// The entries that hold the two rows of a document. They differ if the value was stored later.
#[derive(Clone, Copy)]
struct ValueExtents {
    value: Extent,
    record: Extent,
}

impl ValueExtents {
    /// Returns `None` unless a document with these runs has both rows.
    fn from_runs(mut runs: impl Iterator<Item = Run>) -> Option<Self> {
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
    for runs in index.runs_of_each(places) {
        let extents = ValueExtents::from_runs(runs);
        documents.push(extents);

        bytes += extents.into_iter().flat_map(ValueExtents::distinct).map(|entry| entry.bytes as usize).sum::<usize>();
        if bytes >= knob!("store_lookup_bytes", ENTRIES_BYTES_MAX) {
            break;
        }
    }
    documents
}

struct ValueReader<'a> {
    stretches: Stretches,
    health: &'a Health,
    may_block: bool,
}

/// The rows are only on the disk, and the caller must not wait for it.
struct WouldBlock;

impl ValueReader<'_> {
    /// `scratch` takes the value if that is compressed.
    fn read<'a>(&'a self, extents: ValueExtents, scratch: &'a mut Vec<u8>) -> Result<ValueRows<'a>, WouldBlock> {
        let entry = |extent| self.stretches.entry(extent, |segment, stretch| self.read_stretch(segment, stretch));
        let Some(with_value) = entry(extents.value)? else { return Ok(ValueRows::Missing) };

        // An entry may also hold an outdated version of the other row.
        let record = if extents.record == extents.value {
            with_value.record().map(|(_, record)| record)
        } else {
            entry(extents.record)?.and_then(|entry| Some(entry.record()?.1))
        };
        let rows = record.zip(with_value.value(scratch));
        Ok(rows.map_or(ValueRows::Missing, |(record, value)| ValueRows::Found { record, value }))
    }

    /// Returns no bytes if the read has failed.
    fn read_stretch(&self, segment: &Segment, stretch: Extent) -> Result<Vec<u8>, WouldBlock> {
        if self.may_block {
            Ok(self.health.guard(|| segment.read(stretch)).unwrap_or_default())
        } else {
            read_without_blocking(segment, stretch).ok_or(WouldBlock)
        }
    }
}
