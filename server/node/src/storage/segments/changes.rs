//! Reads the changes of many documents, in [stretches](super::stretches).

use std::ops::Range;

use bytes::Bytes;
use knot_engine::storage::{DocumentsQuery, Table};

use super::index::{Index, Run};
use super::log::Log;
use super::read::gaps;
use super::rows::{FIRST_CHANGE, Group, rows_in};
use super::segment::Segment;
use super::stretches::Stretches;
use crate::storage::error::StorageError;
use crate::storage::store::{Place, Scan};

/// Entries also hold values and records, so a scan locates up to this many times the size of its answer.
const LOCATED_PER_ANSWER_BYTE: usize = 2;

/// The rows of an answer, in one buffer.
#[derive(Default)]
struct Rows {
    bytes: Vec<u8>,
    /// Where the key and the value of each row are.
    rows: Vec<(Range<usize>, Range<usize>)>,
}

/// Implements [`Storage::scan_documents`](crate::storage::Storage::scan_documents).
pub(super) fn scan(log: &Log, query: &DocumentsQuery) -> Result<Scan, StorageError> {
    let bytes_max = query.bytes_max.max(1);
    let index = log.index();
    let (runs, mut complete) = locate_first(&index, query);
    let stretches = Stretches::new(&index, runs.iter().map(|run| run.extent).collect());
    drop(index);

    let mut found = Rows::default();
    let mut damaged = Vec::new();
    let mut intact = Vec::new();
    let read = log.health.guard(|| {
        for run in &runs {
            let Group::Document(place) = &run.group else { continue };
            if found.bytes.len() >= bytes_max {
                complete = false;
                break;
            }

            intact.clear();
            if let Some(entry) = stretches.entry(run.extent, Segment::read)? {
                entry.visit(&run.rows, |row, change| {
                    intact.push(row..row + 1);
                    if found.bytes.len() < bytes_max {
                        found.push(place, row, change);
                    } else {
                        complete = false;
                    }
                });
            }
            damaged.extend(gaps(run, intact.iter().cloned()));
        }
        Ok(())
    });

    log.report(&damaged);
    read.map(|()| Scan { entries: found.into_entries(), complete })
}

/// The runs of the first documents of the query. Also returns whether those are all runs.
fn locate_first(index: &Index, query: &DocumentsQuery) -> (Vec<Run>, bool) {
    let bytes_max = query.bytes_max.max(1).saturating_mul(LOCATED_PER_ANSWER_BYTE);
    let mut located = Vec::with_capacity(query.places.len());
    let mut bytes = 0;
    let mut wanted = FIRST_CHANGE.saturating_add(query.skipped_changes)..u32::MAX;
    for runs in index.runs_of_each(&query.places) {
        for run in runs.map(|run| run.part(&wanted)).filter(|run| !run.rows.is_empty()) {
            if bytes >= bytes_max {
                return (located, false);
            }
            bytes += run.extent.bytes as usize;
            located.push(run);
        }
        wanted = rows_in(Table::Changes);
    }
    (located, true)
}

impl Rows {
    fn push(&mut self, place: &Place, row: u32, change: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(place);
        self.bytes.extend_from_slice(&(row - FIRST_CHANGE).to_be_bytes());
        let key = start..self.bytes.len();

        self.bytes.extend_from_slice(change);
        self.rows.push((key.clone(), key.end..self.bytes.len()));
    }

    fn into_entries(self) -> Vec<(Bytes, Bytes)> {
        let bytes = Bytes::from(self.bytes);
        self.rows.into_iter().map(|(key, value)| (bytes.slice(key), bytes.slice(value))).collect()
    }
}
