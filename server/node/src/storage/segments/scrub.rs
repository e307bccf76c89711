//! Verifies an open store's current rows, keys files and manifest, a little at a time.
//!
//! An *entry* holds the rows of one document that were written together. A *run* is consecutive current rows of one
//! entry, and its *extent* says where that entry is. A segment's *keys file* repeats which rows each entry holds. The
//! *manifest* lists the segments.

use std::sync::Arc;

use super::entry::Entry;
use super::index::Extent;
use super::log::Log;
use super::read::RowReader;
use super::segment::Segment;
use crate::marks::sometimes;
use crate::storage::error::StorageError;

/// One pass over the segments that existed when it began.
#[derive(Debug)]
pub(super) struct Scrub {
    /// The segments that are not begun.
    waiting: Vec<Arc<Segment>>,
    /// The segment that is begun, and its entries that are left, last first.
    current: Option<(Arc<Segment>, Vec<Extent>)>,
    /// A damaged file is still in use. Compaction replaces it.
    pub(super) has_found_damage: bool,
}

impl Scrub {
    /// Verifies the manifest and begins a pass. The pass keeps the segments open, so drop it when a compaction begins.
    pub(super) fn begin(log: &Log) -> Result<Self, StorageError> {
        log.persist_recovery()?;
        log.health.guard(|| log.manifest().scrub())?;
        sometimes!("store scrub begun");
        Ok(Self { waiting: log.segments(), current: None, has_found_damage: false })
    }

    /// Does a small part of the work. Returns false once all is done.
    pub(super) fn step(&mut self, log: &Log) -> Result<bool, StorageError> {
        log.health.guard(|| {
            if let Some((segment, extents)) = self.current.take()
                && !extents.is_empty()
            {
                self.verify(log, segment, extents)?;
            } else if let Some(segment) = self.waiting.pop() {
                self.begin_segment(log, segment)?;
            } else {
                sometimes!("store scrub finished");
                return Ok(false);
            }
            Ok(true)
        })
    }

    /// Verifies a segment's keys file, and finds its entries that hold current rows.
    fn begin_segment(&mut self, log: &Log, segment: Arc<Segment>) -> Result<(), StorageError> {
        let progress = segment.keys_progress();
        let verified = segment.read_keys(&*log.folder, progress.data_end, |_| Ok(()))?;
        if verified.data_end < progress.data_end {
            tracing::warn!("the scrub found damage in {}", segment.id.keys_name());
            sometimes!("store keys damaged");
            self.has_found_damage = true;
        }

        let index = log.index().clone();
        let mut extents: Vec<Extent> =
            index.runs_where(|extent| extent.segment == segment.number).map(|run| run.extent).collect();
        extents.sort_unstable_by(|one, other| other.cmp(one));
        extents.dedup();
        self.current = Some((segment, extents));
        Ok(())
    }

    /// Verifies the next entries of a segment, and discards the current rows that are damaged.
    fn verify(&mut self, log: &Log, segment: Arc<Segment>, mut extents: Vec<Extent>) -> Result<(), StorageError> {
        let mut window = segment.window(segment.end())?;
        let mut suspects = Vec::new();
        let end = extents.last().map_or(0, |first| first.offset as usize + log.tuning.step_bytes);
        while let Some(extent) = extents.pop_if(|next| (next.offset as usize) < end) {
            let bytes = window.get(extent.offset, extent.bytes as usize)?.unwrap_or_default();
            if !Entry::parse(bytes, segment.entry_seed(extent.offset)).is_some_and(|entry| entry.is_intact()) {
                suspects.push(extent);
            }
        }

        if !suspects.is_empty() {
            tracing::warn!(entries = suspects.len(), "the scrub found damage in {}", segment.id.data_name());
            self.has_found_damage = true;

            // Each item has its own checksum, so other rows of a damaged entry can be intact.
            let index = log.index().clone();
            let mut reader = RowReader::new(&index);
            for run in index.runs_where(|extent| suspects.binary_search(extent).is_ok()) {
                reader.read(&run)?;
            }
            log.discard(&reader.damaged)?;
        }

        self.current = Some((segment, extents));
        Ok(())
    }
}
