//! Turns the writes of a commit into the entries of one frame.
//!
//! Each write becomes a [`Cell`] of a [`Group`]. Sorting the cells brings the rows of a document together, so that they
//! share an entry.
//!
//! A *group* is the numbered rows of one document, or any other single row. A *cell* is the new content of some of
//! these rows, or their removal. A *frame* is what one commit appends to the file.

use knot_engine::storage::Write;

use super::entry::{Cell, pack_changes, put_entries};
use super::frame::NewFrame;
use super::rows::Group;

/// About what an entry adds for each write.
const WRITE_OVERHEAD_BYTES: usize = 16;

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

/// Sorts by group and row, and keeps the last write to each. Every cell has one row.
pub(super) fn last_writes(earlier: Vec<(Group, Cell)>, mut cells: Vec<(Group, Cell)>) -> Vec<(Group, Cell)> {
    // The sort is stable and `dedup_by` keeps the first duplicate, so the latest write must come first.
    cells.reverse();
    cells.extend(earlier);

    cells.sort_by(|(group, cell), (other, next)| (group, cell.rows().start).cmp(&(other, next.rows().start)));
    cells.dedup_by(|(group, cell), (other, next)| group == other && cell.rows() == next.rows());
    cells
}

/// Appends the entries of all groups. `cells` must be sorted by [`last_writes`].
pub(super) fn put_cells(frame: &mut NewFrame, cells: Vec<(Group, Cell)>, packing: Packing) {
    let mut cells = cells.into_iter().peekable();
    while let Some((group, first)) = cells.next() {
        let mut group_cells = Vec::with_capacity(4);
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
