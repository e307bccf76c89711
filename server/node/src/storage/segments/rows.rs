//! Maps the keys of rows to groups and row numbers.
//!
//! A document's value, record and changes have keys in three tables, but they are written and read together. They form
//! one group, in which they are the rows 0, 1, and 2 onward. Every other key is a group of its own.
//!
//! The *record* holds a document's name and heads, and its key is the document's *place*. For the place `P`:
//!
//! | Table | Key | Row |
//! |---|---|---|
//! | `Meta` | the prefix of stored values, then `P` | 0 |
//! | `Documents` | `P` | 1 |
//! | `Changes` | `P`, then the change's number `n` | 2 + `n` |

use std::ops::Range;

use bytes::Bytes;
use knot_engine::storage::{Table, VALUE_PREFIX};

use crate::storage::store::Place;

pub(super) const VALUE: u32 = 0;
/// Also the number of the only row of a [`Group::Single`].
pub(super) const RECORD: u32 = 1;
pub(super) const FIRST_CHANGE: u32 = 2;
/// The changes that can share a [pack](crate::storage::pack).
const BLOCK_ROWS: u32 = 256;

/// The rows that can share an entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Group {
    /// The value, the record and the changes of a document.
    Document(Place),
    /// One row with any other key.
    Single(Table, Bytes),
}

impl Group {
    /// The group of a key, and the key's row number in it.
    pub(super) fn from_key(table: Table, key: &Bytes) -> (Self, u32) {
        match document_row(table, key) {
            Some((place, row)) => (Self::Document(place), row),
            None => (Self::Single(table, key.clone()), RECORD),
        }
    }

    /// Reverses [`Group::from_key`].
    pub(super) fn key(&self, row: u32) -> (Table, Bytes) {
        match (self, row) {
            (Self::Single(table, key), _) => (*table, key.clone()),
            (Self::Document(place), VALUE) => (Table::Meta, [VALUE_PREFIX, place].concat().into()),
            (Self::Document(place), RECORD) => (Table::Documents, Bytes::copy_from_slice(place)),
            (Self::Document(place), _) => {
                (Table::Changes, [&place[..], &(row - FIRST_CHANGE).to_be_bytes()].concat().into())
            }
        }
    }
}

/// The place and row number of a key, if it belongs to a document.
fn document_row(table: Table, key: &[u8]) -> Option<(Place, u32)> {
    match table {
        Table::Meta => Some((Place::try_from(key.strip_prefix(VALUE_PREFIX)?).ok()?, VALUE)),
        Table::Documents => Some((Place::try_from(key).ok()?, RECORD)),
        Table::Changes => {
            let (place, order): (&Place, &[u8]) = key.split_first_chunk()?;
            let row = u32::from_be_bytes(order.try_into().ok()?).checked_add(FIRST_CHANGE)?;
            // A range of rows excludes its end, so it cannot hold the greatest number.
            (row < u32::MAX).then_some((*place, row))
        }
    }
}

/// The rows that a document has in `table`.
pub(super) const fn rows_in(table: Table) -> Range<u32> {
    match table {
        Table::Meta => VALUE..RECORD,
        Table::Documents => RECORD..FIRST_CHANGE,
        Table::Changes => FIRST_CHANGE..u32::MAX,
    }
}

/// Turns a bound of a query into a place and a row number. The rows of `table` before that position have keys below
/// `key`, and those after it have keys above.
pub(super) fn position_of(table: Table, key: &[u8]) -> (Place, u32) {
    // Documents have only their values in `Table::Meta`. Any other key there sorts before or after all of them.
    let key = match key.strip_prefix(VALUE_PREFIX) {
        _ if table != Table::Meta => key,
        Some(rest) => rest,
        None if key < VALUE_PREFIX => &[],
        None => return ([u8::MAX; size_of::<Place>()], u32::MAX),
    };

    // The bound of a query can have any length, so it is cut or padded with zeros.
    let mut place = Place::default();
    let mut order = [0; 4];
    for (to, from) in place.iter_mut().chain(&mut order).zip(key) {
        *to = *from;
    }

    let order = if table == Table::Changes { u32::from_be_bytes(order) } else { 0 };
    (place, rows_in(table).start.saturating_add(order))
}

/// The rows of the block that has `row`. The value and the record go with the first block.
pub(super) fn block_of(row: u32) -> Range<u32> {
    let first = row.saturating_sub(FIRST_CHANGE) / BLOCK_ROWS * BLOCK_ROWS;
    let end = first.saturating_add(FIRST_CHANGE + BLOCK_ROWS);
    if first == 0 { VALUE..end } else { first + FIRST_CHANGE..end }
}

pub(super) fn overlap(one: &Range<u32>, other: &Range<u32>) -> Range<u32> {
    one.start.max(other.start)..one.end.min(other.end)
}
