//! The index in memory: where the current version of each row is.
//!
//! It holds *runs*, which are consecutive rows of a group in one entry. A document that was written once, or compacted
//! since its last edit, is one run of 44 bytes. A run is keyed by its last row, so a search for any row finds it first.
//!
//! A *group* is the numbered rows of one document, or any other single row. An *entry* holds the rows of one group that
//! were written together. A document is identified by its *place*, a key of 24 bytes.
//!
//! For example, entry A creates a document: its stored value (row 0), its metadata (row 1) and a change (row 2). That
//! is the run `0..3`. An edit writes the rows 0, 1 and 3 in entry B, which leaves three runs:
//!
//! ```text
//! 0..2 in B    2..3 in A    3..4 in B
//! ```

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::storage::{Query, Table};

use super::entry::{Head, RowSpan};
use super::frame::to_u32;
use super::rows::{FIRST_CHANGE, Group, RECORD, VALUE, block_of, overlap, position_of};
use super::segment::Segment;
use super::sorted::{SortKey, SortedMap};
use crate::marks::sometimes;
use crate::storage::store::Place;

/// The cache misses of this many searches overlap.
const SEARCHES_AT_ONCE: usize = 32;

/// Where an entry is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Extent {
    /// The [number](Segment::number) of its segment.
    pub(super) segment: u32,
    pub(super) offset: u32,
    pub(super) bytes: u32,
}

/// Consecutive rows of one group whose current versions are in one entry.
#[derive(Clone, Debug)]
pub(super) struct Run {
    pub(super) group: Group,
    pub(super) rows: Range<u32>,
    pub(super) extent: Extent,
    /// The number of rows that the entry sets, current or not.
    entry_rows: u16,
}

impl Run {
    /// The run's share of its entry, if all rows were equally large.
    fn weight(&self) -> u64 {
        u64::from(self.extent.bytes) * self.rows.len() as u64 / u64::from(self.entry_rows)
    }

    /// Cuts the run to `rows`. The result may be empty.
    pub(super) fn part(&self, rows: &Range<u32>) -> Self {
        Self { rows: overlap(&self.rows, rows), ..self.clone() }
    }
}

/// A document's row. The place is in big-endian words, which compare like its bytes but without a call to `memcmp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RowKey {
    place: [u32; 6],
    row: u32,
}

impl RowKey {
    fn new(place: &Place, row: u32) -> Self {
        Self { place: std::array::from_fn(|word| u32::from_be_bytes(place.as_chunks().0[word])), row }
    }

    /// The run that ends with this row.
    fn run(&self, stored: &StoredRun) -> Run {
        let place = self.place.map(u32::to_be_bytes).as_flattened().try_into().expect("six words are a place");
        stored.run(Group::Document(place), self.row)
    }
}

impl Ord for RowKey {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        // One comparison without a branch nearly always decides.
        let start = |key: &Self| key.place[..4].iter().fold(0, |start, word| (start << 32) | u128::from(*word));
        start(self).cmp(&start(other)).then_with(|| (self.place, self.row).cmp(&(other.place, other.row)))
    }
}

impl PartialOrd for RowKey {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl SortKey for RowKey {
    /// The hash of the document's name follows the two words of its scope.
    #[inline]
    fn hash_start(&self) -> u32 {
        self.place[2]
    }
}

impl SortKey for (Table, Bytes) {}

/// A [`Run`] without what its key in the map says.
#[derive(Clone, Copy, Debug)]
struct StoredRun {
    rows: u16,
    entry_rows: u16,
    extent: Extent,
}

impl StoredRun {
    fn run(&self, group: Group, last: u32) -> Run {
        Run { group, rows: last + 1 - u32::from(self.rows)..last + 1, extent: self.extent, entry_rows: self.entry_rows }
    }
}

/// What the index has in one segment.
#[derive(Clone, Debug)]
pub(super) struct Usage {
    pub(super) segment: Arc<Segment>,
    pub(super) runs: u64,
    /// An estimate of what a compaction would keep.
    pub(super) live_bytes: u64,
}

impl Usage {
    /// Estimates what a compaction would keep of a run in this segment.
    fn live_bytes_of(&self, run: &Run) -> u64 {
        // A long history shrinks to almost nothing once compaction has packed it.
        let awaits_packing = self.segment.id.is_written_by_commits() && run.rows.start >= block_of(FIRST_CHANGE).end;
        if awaits_packing { 0 } else { run.weight() }
    }
}

/// Maps each row to its entry. A clone is a snapshot, and keeps its segments readable even after compaction has removed
/// them.
#[derive(Clone, Debug, Default)]
pub(super) struct Index {
    documents: SortedMap<RowKey, StoredRun>,
    singles: SortedMap<(Table, Bytes), StoredRun>,
    segments: BTreeMap<u32, Usage>,
    /// Rows that recovery has set and a full disk has not taken yet. A clone shares them.
    pub(super) unwritten: Option<Arc<BTreeMap<(Table, Bytes), Bytes>>>,
}

impl Index {
    pub(super) fn add_segment(&mut self, segment: Arc<Segment>) {
        self.segments.insert(segment.number, Usage { segment, runs: 0, live_bytes: 0 });
    }

    pub(super) fn remove_segment(&mut self, number: u32) {
        let removed = self.segments.remove(&number);
        assert!(removed.is_none_or(|usage| usage.runs == 0), "a segment with current rows is never removed");
    }

    /// Looks up a segment by its number. It must be in this index, as the segment of every run is.
    pub(super) fn segment(&self, number: u32) -> &Arc<Segment> {
        &self.segments[&number].segment
    }

    /// Pairs a run with its segment, so that it can be read after the index is unlocked.
    pub(super) fn with_segment(&self, run: Run) -> (Arc<Segment>, Run) {
        (self.segment(run.extent.segment).clone(), run)
    }

    pub(super) fn usage_of(&self, number: u32) -> &Usage {
        &self.segments[&number]
    }

    pub(super) fn usage(&self) -> impl Iterator<Item = &Usage> {
        self.segments.values()
    }

    /// Enters the entry at `offset` of a segment, which must be newer than all others with these rows.
    pub(super) fn apply(&mut self, head: &Head, segment: u32, offset: u32) {
        let extent = Extent { segment, offset, bytes: to_u32(head.entry_bytes) };
        for RowSpan { rows, is_set } in head.spans() {
            self.remove(&head.group, &rows);
            if is_set {
                self.insert_run(Run { group: head.group.clone(), rows, extent, entry_rows: head.rows });
            }
        }
    }

    /// [Applies](Index::apply) entries of one segment, each with its offset.
    pub(super) fn apply_all(&mut self, heads: &[(u32, Head)], segment: u32) {
        for heads in heads.chunks(SEARCHES_AT_ONCE) {
            let places = heads.iter().filter_map(|(_, head)| match &head.group {
                Group::Document(place) => Some(RowKey::new(place, VALUE)),
                Group::Single(..) => None,
            });
            self.documents.prefetch(places);

            for (offset, head) in heads {
                self.apply(head, segment, *offset);
            }
        }
    }

    /// Enters a copy that compaction has made. Rows that were written or removed since then are no longer in a segment
    /// that `is_input`, and stay as they are.
    pub(super) fn relocate(&mut self, head: &Head, segment: u32, offset: u32, is_input: impl Fn(u32) -> bool) {
        let extent = Extent { segment, offset, bytes: to_u32(head.entry_bytes) };
        for span in head.spans() {
            // Neighbouring runs of different entries become one run of the copy.
            let mut moved: Vec<Range<u32>> = Vec::new();
            for run in self.runs(&head.group, &span.rows).filter(|run| is_input(run.extent.segment)) {
                match moved.last_mut() {
                    Some(last) if last.end == run.rows.start => last.end = run.rows.end,
                    _ => moved.push(run.rows),
                }
            }

            sometimes!("store copy outdated", moved.is_empty() && span.is_set);
            for rows in moved {
                self.remove(&head.group, &rows);
                self.insert_run(Run { group: head.group.clone(), rows, extent, entry_rows: head.rows });
            }
        }
    }

    /// Removes rows. A run that extends beyond them keeps its other rows.
    pub(super) fn remove(&mut self, group: &Group, rows: &Range<u32>) {
        let mut next = rows.start;
        while next < rows.end {
            let Some(run) = self.whole_runs(group, next).next() else { return };
            if run.rows.start >= rows.end {
                return;
            }
            next = run.rows.end;

            self.remove_run(&run);
            for rest in [run.part(&(0..rows.start)), run.part(&(rows.end..u32::MAX))] {
                if !rest.rows.is_empty() {
                    self.insert_run(rest);
                }
            }
        }
    }

    /// The runs of a group, cut to `rows`.
    pub(super) fn runs(&self, group: &Group, rows: &Range<u32>) -> impl Iterator<Item = Run> {
        self.whole_runs(group, rows.start).map(|run| run.part(rows)).take_while(|run| !run.rows.is_empty())
    }

    /// The runs of a group that end at `row` or later.
    fn whole_runs(&self, group: &Group, row: u32) -> impl Iterator<Item = Run> {
        let (document, single) = match group {
            Group::Document(place) => (Some(self.documents_from(*place, row)), None),
            Group::Single(table, key) if row <= RECORD => (None, self.singles_from(*table, key).next()),
            Group::Single(..) => (None, None),
        };
        document.into_iter().flatten().chain(single).take_while(move |run| run.group == *group)
    }

    /// The runs of each of these documents.
    pub(super) fn runs_of_each(&self, places: &[Place]) -> impl Iterator<Item = impl Iterator<Item = Run>> {
        places.chunks(SEARCHES_AT_ONCE).flat_map(|places| {
            let starts = places.iter().map(|place| RowKey::new(place, VALUE));
            let found = self.documents.iter_from_each(starts.clone()).zip(starts);
            found.map(|(runs, start)| {
                runs.take_while(move |(key, _)| key.place == start.place).map(|(key, stored)| key.run(stored))
            })
        })
    }

    /// The runs of all documents from this row on.
    pub(super) fn documents_from(&self, place: Place, row: u32) -> impl Iterator<Item = Run> + use<'_> {
        self.documents.iter_from(RowKey::new(&place, row)).map(|(key, stored)| key.run(stored))
    }

    /// The runs of all other keys from this one on.
    pub(super) fn singles_from(&self, table: Table, key: &Bytes) -> impl Iterator<Item = Run> + use<'_> {
        self.singles.iter_from((table, key.clone())).map(single_run)
    }

    /// All runs whose extent `is_wanted`, in the order of their groups and rows. It walks the whole index.
    pub(super) fn runs_where(&self, is_wanted: impl Fn(&Extent) -> bool + Copy) -> impl Iterator<Item = Run> {
        let documents = self.documents.iter().filter(move |(_, stored)| is_wanted(&stored.extent));
        let singles = self.singles.iter().filter(move |(_, stored)| is_wanted(&stored.extent));
        documents.map(|(key, stored)| key.run(stored)).chain(singles.map(single_run))
    }

    /// A snapshot that can answer `query`. It costs little for a short range.
    pub(super) fn part(&self, query: &Query) -> Self {
        let (place, row) = position_of(query.table, &query.start);
        let end = if query.end.is_empty() { None } else { Some(&query.end) };
        let last_document = end.map(|end| RowKey::new(&position_of(query.table, end).0, u32::MAX));
        let last_single = end.map(|end| (query.table, end.clone()));

        Self {
            documents: self.documents.part(&RowKey::new(&place, row), last_document.as_ref()),
            singles: self.singles.part(&(query.table, query.start.clone()), last_single.as_ref()),
            segments: self.segments.clone(),
            unwritten: self.unwritten.clone(),
        }
    }

    fn insert_run(&mut self, run: Run) {
        let usage = self.usage_mut(&run);
        usage.runs += 1;
        usage.live_bytes += usage.live_bytes_of(&run);

        let rows = u16::try_from(run.rows.len()).expect("a run is part of one entry");
        let stored = StoredRun { rows, entry_rows: run.entry_rows, extent: run.extent };
        match run.group {
            Group::Document(place) => self.documents.insert(RowKey::new(&place, run.rows.end - 1), stored),
            Group::Single(table, key) => self.singles.insert((table, key), stored),
        }
    }

    fn remove_run(&mut self, run: &Run) {
        let usage = self.usage_mut(run);
        usage.runs -= 1;
        usage.live_bytes -= usage.live_bytes_of(run);

        match &run.group {
            Group::Document(place) => self.documents.remove(&RowKey::new(place, run.rows.end - 1)),
            Group::Single(table, key) => self.singles.remove(&(*table, key.clone())),
        }
    }

    fn usage_mut(&mut self, run: &Run) -> &mut Usage {
        self.segments.get_mut(&run.extent.segment).expect("a segment is added before its entries")
    }
}

/// The run for an item of the map of single rows.
fn single_run(((table, key), stored): &((Table, Bytes), StoredRun)) -> Run {
    stored.run(Group::Single(*table, key.clone()), RECORD)
}
