//! Maps the keys of rows to groups and row numbers.
//!
//! A document's value, record and changes have keys in three tables, but they are written and read together. They form
//! one group, in which they are the rows 0, 1, and 2 onward. Every other key is a group of its own.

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

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    Document(Place),
    Single(Table, Bytes),
}

impl Group {
    pub(super) fn of(table: Table, key: &Bytes) -> (Self, u32) {
        let change = |(place, order): (&Place, &[u8])| {
            let row = u32::from_be_bytes(order.try_into().ok()?).checked_add(FIRST_CHANGE)?;
            (row < u32::MAX).then_some((*place, row))
        };
        let found = match table {
            Table::Meta => key.strip_prefix(VALUE_PREFIX).and_then(|place| Some((place.try_into().ok()?, VALUE))),
            Table::Documents => Place::try_from(&**key).ok().map(|place| (place, RECORD)),
            Table::Changes => key.split_first_chunk().and_then(change),
        };
        found.map_or_else(|| (Self::Single(table, key.clone()), RECORD), |(place, row)| (Self::Document(place), row))
    }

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

/// The rows that a document has in `table`.
pub(super) const fn rows_in(table: Table) -> Range<u32> {
    match table {
        Table::Meta => VALUE..RECORD,
        Table::Documents => RECORD..FIRST_CHANGE,
        Table::Changes => FIRST_CHANGE..u32::MAX,
    }
}

/// A document's row that divides the rows of `table`: those before it have keys below `key`, and those behind it above.
pub(super) fn position_of(table: Table, key: &[u8]) -> (Place, u32) {
    let key = match key.strip_prefix(VALUE_PREFIX) {
        _ if table != Table::Meta => key,
        Some(rest) => rest,
        None if key < VALUE_PREFIX => &[],
        None => return ([u8::MAX; size_of::<Place>()], u32::MAX),
    };
    let (mut place, mut order) = (Place::default(), [0; 4]);
    place.iter_mut().chain(&mut order).zip(key).for_each(|(to, from)| *to = *from);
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
