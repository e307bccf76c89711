//! Turns the writes of a commit into the entries of one frame.
//!
//! Each write becomes a [`Cell`] of a [`Group`]. The rows of a document come together, so that they share an entry.
//! The documents keep the order of their writes, in which an export or a new peer mostly reads them.
//!
//! A *group* is the numbered rows of one document, or any other single row. A *cell* is the new content of some of
//! these rows, or their removal. A *frame* is what one commit appends to the file.

use knot_engine::storage::Write;
use rustc_hash::FxHashMap;

use super::entry::{Cell, pack_changes, put_entries};
use super::frame::NewFrame;
use super::rows::Group;

/// About what an entry adds for each write.
const WRITE_OVERHEAD_BYTES: usize = 16;
/// A write of a document usually has a value, a record and a change.
const USUAL_ROWS: usize = 3;

/// Whether a commit compresses long stretches of changes. That takes far longer than writing them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Packing {
    /// The commit leaves that to a compaction.
    Later,
    Now,
}

pub(super) fn cell_of(write: &Write) -> (Group, Cell) {
    let (group, row) = Group::from_key(write.table, &write.key);
    (group, Cell::new(row, write.value.clone()))
}

/// Estimates how many bytes the cells take in a frame.
pub(super) fn size_of_commit(cells: &[(Group, Cell)]) -> usize {
    cells.iter().map(|(_, cell)| cell.bytes().len() + WRITE_OVERHEAD_BYTES).sum()
}

/// Keeps the last write to each row, and sorts them by group and row. The groups are in the order of their first
/// writes. Every cell has one row.
pub(super) fn last_writes(mut earlier: Vec<(Group, Cell)>, mut cells: Vec<(Group, Cell)>) -> Vec<(Group, Cell)> {
    if !earlier.is_empty() {
        earlier.append(&mut cells);
        cells = earlier;
    }

    // A document's place is a keyed hash, so no client can make groups collide.
    let mut ranks: FxHashMap<&Group, usize> = FxHashMap::default();
    ranks.reserve(cells.len() / USUAL_ROWS);
    let mut order = Vec::with_capacity(cells.len());
    for neighbours in cells.chunk_by(|(group, _), (next, _)| group == next) {
        let rank = *ranks.entry(&neighbours[0].0).or_insert(order.len());
        order.extend(neighbours.iter().map(|(_, cell)| (rank, cell.rows().start)));
    }
    // The rows of new documents arrive in this order.
    if order.is_sorted_by(|one, next| one < next) {
        return cells;
    }

    // The sort is stable and `dedup_by_key` keeps the first duplicate, so the latest write must come first.
    let mut ranked: Vec<_> = order.into_iter().zip(cells).rev().collect();
    ranked.sort_by_key(|(position, _)| *position);
    ranked.dedup_by_key(|(position, _)| *position);
    ranked.into_iter().map(|(_, cell)| cell).collect()
}

/// Appends the entries of all groups. `cells` must be sorted by [`last_writes`].
pub(super) fn put_cells(frame: &mut NewFrame, cells: Vec<(Group, Cell)>, packing: Packing) {
    let mut cells = cells.into_iter().peekable();
    let mut group_cells = Vec::with_capacity(USUAL_ROWS);
    while let Some((group, first)) = cells.next() {
        group_cells.clear();
        group_cells.push(first);
        while let Some((_, cell)) = cells.next_if(|(next, _)| *next == group) {
            push_joining_removals(&mut group_cells, cell);
        }

        if packing == Packing::Now {
            group_cells = pack_changes(&group, group_cells);
        }
        put_entries(frame, &group, &group_cells);
    }
}

/// Appends `cell`. Removals of consecutive rows become one cell.
fn push_joining_removals(cells: &mut Vec<Cell>, cell: Cell) {
    match (cells.last_mut(), cell) {
        (Some(Cell::Removed(last)), Cell::Removed(next)) if last.end == next.start => last.end = next.end,
        (_, cell) => cells.push(cell),
    }
}
