//! Reads rows through an [`Index`], and collects the runs that do not verify.
//!
//! A document's rows are its stored value, its *record* with its name and heads, and its changes. Its *place* is the
//! key of its record. Every other row is a *single* row. An *entry* holds the rows of one document that were written
//! together. A *run* is consecutive current rows of one entry, and its *extent* says where that entry is.
//!
//! A *group* is the numbered rows of one document, or one single row.

use std::ops::Range;

use bytes::Bytes;
use knot_engine::storage::{Query, Table};

use super::entry::Entry;
use super::index::{Extent, Index, Run};
use super::rows::{Group, RECORD, position_of, rows_in};
use super::segment::Segment;
use crate::storage::error::StorageError;
use crate::storage::store::{RowVisitor, Scan, is_past};

/// A key and its value.
type Row = (Bytes, Bytes);

/// Reads from one snapshot. It skips damaged rows.
#[derive(Debug)]
pub(super) struct RowReader<'a> {
    index: &'a Index,
    /// Whether a scan returns the key of a damaged record with an empty value, instead of skipping it.
    pub(super) shows_damaged_records: bool,
    /// The rows that it has skipped.
    pub(super) damaged: Vec<Run>,
}

impl<'a> RowReader<'a> {
    pub(super) const fn new(index: &'a Index) -> Self {
        Self { index, shows_damaged_records: false, damaged: Vec::new() }
    }

    /// Answers a query. It merges the rows of documents, the single rows, and the rows that recovery has yet to write.
    pub(super) fn scan(&mut self, query: &Query) -> Result<Scan, StorageError> {
        let index = self.index;
        let table = query.table;

        let (place, row) = position_of(table, &query.start);
        let documents = index.documents_from(place, row).map(|run| run.part(&rows_in(table)));
        let mut found = self.read_runs(documents, query)?;

        let singles = index.singles_from(table, &query.start).take_while(|run| is_single_in(run, table));
        let mut others = self.read_runs(singles, query)?;
        if let Some(unwritten) = &index.unwritten {
            for ((row_table, key), value) in unwritten.range((table, query.start.clone())..) {
                if *row_table != table || is_past(key, query) {
                    break;
                }
                others.push((key.clone(), value.clone()));
            }
        }

        if !others.is_empty() {
            // After the reversal, an unwritten row precedes a stored one with the same key, and so replaces it.
            found.extend(others.into_iter().rev());
            found.sort_by(|(one, _), (other, _)| one.cmp(other));
            found.dedup_by(|(later, _), (earlier, _)| later == earlier);
        }
        Ok(cut_to_size(found, query.bytes_max))
    }

    /// Reads the rows of `runs` that are in the query's range, until it has some beyond the query's size.
    fn read_runs(&mut self, runs: impl Iterator<Item = Run>, query: &Query) -> Result<Vec<Row>, StorageError> {
        // An empty end means that the range is unbounded.
        let last_document = (!query.end.is_empty()).then(|| position_of(query.table, &query.end).0);
        let mut found = Vec::new();
        let mut bytes = 0;

        for run in runs {
            if matches!(run.group, Group::Document(place) if last_document.is_some_and(|last| place > last)) {
                break;
            }
            let keys: Vec<Bytes> = run.rows.clone().map(|row| run.group.key(row).1).collect();
            if keys.first().is_some_and(|first| is_past(first, query)) {
                break;
            }
            let Some(wanted) = rows_within(&run, &keys, query) else { continue };

            let mut rows = self.read(&run.part(&wanted))?;
            if rows.is_empty() && self.shows_damaged_records && query.table == Table::Documents {
                rows.push((wanted.start, Bytes::new()));
            }

            // Take one more run after the size is reached. `cut_to_size` drops it, and so marks the scan incomplete.
            let is_beyond_size = bytes >= query.bytes_max.max(1) && !rows.is_empty();
            for (row, value) in rows {
                let key = keys[(row - run.rows.start) as usize].clone();
                bytes += key.len() + value.len();
                found.push((key, value));
            }
            if is_beyond_size {
                break;
            }
        }
        Ok(found)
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

        // A row of this table whose key is not a place belongs to no document, and is stored as a single row.
        let singles =
            index.singles_from(Table::Documents, &Bytes::new()).take_while(|run| is_single_in(run, Table::Documents));
        for run in singles.filter(|run| is_wanted(&run.extent)) {
            if self.read(&run)?.iter().any(|(row, record)| visit(&run.group.key(*row).1, record).is_break()) {
                break;
            }
        }
        Ok(())
    }
}

/// The intact rows of `run`, whose entry is in `bytes`.
fn decode(segment: &Segment, run: &Run, bytes: &[u8]) -> Vec<(u32, Bytes)> {
    let mut rows = Vec::with_capacity(run.rows.len());
    if let Some(entry) = Entry::parse(bytes, segment.entry_seed(run.extent.offset)) {
        entry.read(&run.rows, &mut rows);
    }
    rows
}

/// The parts of `run` that are not among `found`, which is in order.
pub(super) fn gaps(run: &Run, found: impl Iterator<Item = Range<u32>>) -> Vec<Run> {
    let mut gaps = Vec::new();
    let mut next = run.rows.start;
    for rows in found {
        if next < rows.start {
            gaps.push(run.part(&(next..rows.start)));
        }
        next = rows.end;
    }

    if next < run.rows.end {
        gaps.push(run.part(&(next..run.rows.end)));
    }
    gaps
}

/// Keeps the first rows until they reach `bytes_max`, and at least one.
fn cut_to_size(mut found: Vec<Row>, bytes_max: usize) -> Scan {
    let mut bytes = 0;
    let mut kept: usize = 0;
    while bytes < bytes_max.max(1)
        && let Some((key, value)) = found.get(kept)
    {
        bytes += key.len() + value.len();
        kept += 1;
    }

    let complete = kept == found.len();
    found.truncate(kept);
    Scan { entries: found, complete }
}

/// The rows of `run` that are in the query's range, if any. `keys` has the key of each row.
fn rows_within(run: &Run, keys: &[Bytes], query: &Query) -> Option<Range<u32>> {
    let mut rows = run.rows.clone().zip(keys).filter(|(_, key)| is_within(key, query)).map(|(row, _)| row);
    let first = rows.next()?;
    let last = rows.last().unwrap_or(first);
    Some(first..last + 1)
}

fn has_record(run: &Run) -> bool {
    matches!(run.group, Group::Document(_)) && run.rows.contains(&RECORD)
}

fn is_single_in(run: &Run, table: Table) -> bool {
    matches!(run.group, Group::Single(found, _) if found == table)
}

fn is_within(key: &Bytes, query: &Query) -> bool {
    *key >= query.start && !is_past(key, query)
}
