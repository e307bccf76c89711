//! Reads rows through an [`Index`], and collects the runs that do not verify.

use std::ops::Range;

use bytes::Bytes;
use knot_engine::storage::{Query, Table};

use super::entry::Entry;
use super::index::{Extent, Index, Run};
use super::rows::{Group, RECORD, position_of, rows_in};
use super::segment::Segment;
use crate::storage::error::StorageError;
use crate::storage::store::{RowVisitor, Scan};

type Row = (Bytes, Bytes);

/// Reads from one snapshot. It skips damaged rows.
#[derive(Debug)]
pub(super) struct RowReader<'a> {
    index: &'a Index,
    /// Whether a scan returns a damaged record with an empty value.
    pub(super) shows_damaged_records: bool,
    /// The rows that it has skipped.
    pub(super) damaged: Vec<Run>,
}

impl<'a> RowReader<'a> {
    pub(super) const fn new(index: &'a Index) -> Self {
        Self { index, shows_damaged_records: false, damaged: Vec::new() }
    }

    pub(super) fn scan(&mut self, query: &Query) -> Result<Scan, StorageError> {
        let (index, table) = (self.index, query.table);
        let (place, row) = position_of(table, &query.start);
        let documents = index.documents_from(place, row).map(|run| run.part(&rows_in(table)));
        let mut entries = self.collect(documents, query)?;
        let in_table = |run: &Run| matches!(run.group, Group::Single(found, _) if found == table);
        let mut others = self.collect(index.singles_from(table, &query.start).take_while(in_table), query)?;
        let unwritten = index.unwritten.iter().flat_map(|rows| rows.range((table, query.start.clone())..));
        let unwritten = unwritten.take_while(|((found, key), _)| *found == table && !is_past(key, query));
        others.extend(unwritten.map(|((_, key), value)| (key.clone(), value.clone())));
        if !others.is_empty() {
            // An unwritten row comes last, and replaces a stored one.
            entries.extend(others.into_iter().rev());
            entries.sort_by(|(one, _), (other, _)| one.cmp(other));
            entries.dedup_by(|(later, _), (earlier, _)| later == earlier);
        }
        let mut bytes = 0;
        let is_wanted = |(key, value): &&Row| {
            let before = bytes;
            bytes += key.len() + value.len();
            before < query.bytes_max.max(1)
        };
        let wanted = entries.iter().take_while(is_wanted).count();
        let complete = wanted == entries.len();
        entries.truncate(wanted);
        Ok(Scan { entries, complete })
    }

    /// Reads the rows of `runs` that are in the query's range, until it has some beyond the query's size.
    fn collect(&mut self, runs: impl Iterator<Item = Run>, query: &Query) -> Result<Vec<Row>, StorageError> {
        let last_document = (!query.end.is_empty()).then(|| position_of(query.table, &query.end).0);
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for run in runs {
            if matches!(run.group, Group::Document(place) if last_document.is_some_and(|last| place > last)) {
                break;
            }
            let keys: Vec<Bytes> = run.rows.clone().map(|row| run.group.key(row).1).collect();
            if keys.first().is_some_and(|first| is_past(first, query)) {
                break;
            }
            let mut wanted = run.rows.clone().zip(&keys).filter(|(_, key)| is_within(key, query)).map(|(row, _)| row);
            let Some(first) = wanted.next() else { continue };
            let (was_full, known) = (bytes >= query.bytes_max.max(1), entries.len());
            let mut rows = self.read(&run.part(&(first..wanted.last().unwrap_or(first) + 1)))?;
            if rows.is_empty() && self.shows_damaged_records && query.table == Table::Documents {
                rows.push((first, Bytes::new()));
            }
            for (row, value) in rows {
                let key = keys[(row - run.rows.start) as usize].clone();
                bytes += key.len() + value.len();
                entries.push((key, value));
            }
            if was_full && entries.len() > known {
                break;
            }
        }
        Ok(entries)
    }

    /// The intact rows of a run, by number.
    pub(super) fn read(&mut self, run: &Run) -> Result<Vec<(u32, Bytes)>, StorageError> {
        let segment = self.index.segment(run.extent.segment);
        let rows = decode(segment, run, &segment.read(run.extent)?);
        self.damaged.extend(gaps(run, rows.iter().map(|(row, _)| *row..row + 1)));
        Ok(rows)
    }

    /// Visits the rows of [`Table::Documents`] whose extent `is_wanted`, in the order of the files.
    pub(super) fn for_each_record(
        &mut self,
        is_wanted: impl Fn(&Extent) -> bool + Copy,
        visit: RowVisitor<'_>,
    ) -> Result<(), StorageError> {
        let index = self.index;
        let has_record = |run: &Run| matches!(run.group, Group::Document(_)) && run.rows.contains(&RECORD);
        let mut extents: Vec<Extent> = index.runs_where(is_wanted).filter(has_record).map(|run| run.extent).collect();
        extents.sort_unstable();
        let mut unreadable = Vec::new();
        for extents in extents.chunk_by(|one, next| one.segment == next.segment) {
            let segment = index.segment(extents[0].segment);
            let mut window = segment.window(segment.end())?;
            for extent in extents {
                let bytes = window.get(extent.offset, extent.bytes as usize)?.unwrap_or_default();
                let entry = Entry::parse(bytes, segment.entry_seed(extent.offset));
                match entry.as_ref().and_then(Entry::record) {
                    Some((place, record)) if visit(place, record).is_break() => return Ok(()),
                    Some(_) => {}
                    None => unreadable.push(*extent),
                }
            }
        }
        if !unreadable.is_empty() {
            let runs = index.runs_where(|extent| unreadable.binary_search(extent).is_ok());
            self.damaged.extend(runs.filter(has_record).map(|run| run.part(&rows_in(Table::Documents))));
        }
        let is_document = |run: &Run| matches!(run.group, Group::Single(Table::Documents, _));
        for run in index
            .singles_from(Table::Documents, &Bytes::new())
            .take_while(is_document)
            .filter(|run| is_wanted(&run.extent))
        {
            if self.read(&run)?.iter().any(|(row, record)| visit(&run.group.key(*row).1, record).is_break()) {
                break;
            }
        }
        Ok(())
    }
}

/// The intact rows of `run`, whose entry is in `bytes`.
pub(super) fn decode(segment: &Segment, run: &Run, bytes: &[u8]) -> Vec<(u32, Bytes)> {
    let mut rows = Vec::with_capacity(run.rows.len());
    if let Some(entry) = Entry::parse(bytes, segment.entry_seed(run.extent.offset)) {
        entry.read(&run.rows, &mut rows);
    }
    rows
}

/// The parts of `run` that are not among `found`, which is in order.
pub(super) fn gaps(run: &Run, found: impl Iterator<Item = Range<u32>>) -> Vec<Run> {
    let (mut gaps, mut next) = (Vec::new(), run.rows.start);
    for rows in found.chain(std::iter::once(run.rows.end..run.rows.end)) {
        if next < rows.start {
            gaps.push(run.part(&(next..rows.start)));
        }
        next = rows.end;
    }
    gaps
}

fn is_past(key: &Bytes, query: &Query) -> bool {
    !query.end.is_empty() && *key >= query.end
}

fn is_within(key: &Bytes, query: &Query) -> bool {
    *key >= query.start && !is_past(key, query)
}
