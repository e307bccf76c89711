//! Entries: the rows of one [`Group`] that were written together.
//!
//! ```text
//! entry  head | item*
//! head   kind (1) | place (24), or a key | number of items | (first row | rows * 4 + codec | size)*
//! item   checksum (8) | bytes
//! ```
//!
//! The head says which rows the entry sets or removes, and the segment's keys file repeats it. Each item has its own
//! checksum, so that damage to a change does not cost the record that names the document. The checksum also covers the
//! head and the entry's position.

use std::ops::Range;

use bytes::Bytes;
use knot_engine::storage::Table;

use super::frame::{NewFrame, hash, narrow, put_bytes, put_number, take_bytes, take_number};
use super::rows::{FIRST_CHANGE, Group, RECORD, VALUE, block_of, overlap};
use crate::storage::pack::{self, Block};
use crate::storage::store::Place;

/// A read of one row reads its whole entry, so an entry is larger than this only if it has a single item.
pub(super) const ENTRY_BYTES: usize = 8 << 10;
const CHECKSUM_BYTES: usize = 8;
/// About what an item adds to its bytes.
const ITEM_OVERHEAD_BYTES: usize = CHECKSUM_BYTES + 4;
/// Fewer changes gain too little from a pack.
const PACK_ROWS_MIN: usize = 32;

const KINDS: [Option<Table>; 4] = [None, Some(Table::Meta), Some(Table::Documents), Some(Table::Changes)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Codec {
    /// The item has no bytes and no checksum.
    Removed,
    Plain,
    /// A value in LZ4. The dictionary is the entry's first plain change, which mostly holds the same text.
    Compressed,
    /// Consecutive changes of one block, as a [`mod@pack`].
    Packed,
}

const CODECS: [Codec; 4] = [Codec::Removed, Codec::Plain, Codec::Compressed, Codec::Packed];

#[derive(Clone, Debug)]
struct Item {
    rows: Range<u32>,
    codec: Codec,
    /// With the checksum, counted from the end of the head.
    bytes: Range<usize>,
}

#[derive(Clone, Debug)]
pub(super) struct Head {
    pub(super) group: Group,
    items: Vec<Item>,
    pub(super) head_bytes: usize,
    pub(super) entry_bytes: usize,
    /// The rows that the entry sets.
    pub(super) rows: u16,
}

impl Head {
    /// Parses the head at the start of `bytes`, which need not be intact.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let group = match KINDS.get(usize::from(*rest.split_off_first()?))? {
            None => Group::Document(rest.split_off(..24)?.try_into().ok()?),
            Some(table) => Group::Single(*table, Bytes::copy_from_slice(take_bytes(&mut rest)?)),
        };
        let (mut items, mut end, mut rows) = (Vec::new(), 0_usize, 0_u16);
        for _ in 0..take_number::<u16>(&mut rest)? {
            let (first, coded): (u32, u64) = (take_number(&mut rest)?, take_number(&mut rest)?);
            let (count, codec) = (u32::try_from(coded / 4).ok()?, CODECS[(coded % 4) as usize]);
            let start = end;
            if codec != Codec::Removed {
                end = end.checked_add(take_number::<u32>(&mut rest)? as usize + CHECKSUM_BYTES)?;
                rows = rows.checked_add(count.try_into().ok()?)?;
            }
            items.push(Item { rows: first..first.checked_add(count)?, codec, bytes: start..end });
        }
        let head_bytes = bytes.len() - rest.len();
        Some(Self { group, items, head_bytes, entry_bytes: head_bytes + end, rows })
    }

    /// The longest ranges of rows that are all set (true) or all removed.
    pub(super) fn spans(&self) -> impl Iterator<Item = (Range<u32>, bool)> {
        let is_set = |item: &Item| item.codec != Codec::Removed;
        let spans =
            self.items.chunk_by(move |one, next| one.rows.end == next.rows.start && is_set(one) == is_set(next));
        spans.map(move |items| (items[0].rows.start..items[items.len() - 1].rows.end, is_set(&items[0])))
    }
}

/// What a write puts into some rows.
#[derive(Clone, Debug)]
pub(super) enum Cell {
    Removed(Range<u32>),
    Plain(u32, Bytes),
    Packed(Range<u32>, Bytes),
}

impl Cell {
    pub(super) fn rows(&self) -> Range<u32> {
        match self {
            Self::Plain(row, _) => *row..row + 1,
            Self::Removed(rows) | Self::Packed(rows, _) => rows.clone(),
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Removed(_) => &[],
            Self::Plain(_, bytes) | Self::Packed(_, bytes) => bytes,
        }
    }
}

/// An entry as it was read from a file.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    head: Head,
    body: &'a [u8],
    head_hash: u64,
}

impl<'a> Entry<'a> {
    /// `None` if the head is so damaged that it does not describe `bytes`.
    pub(super) fn parse(bytes: &'a [u8], seed: u64) -> Option<Self> {
        let head = Head::parse(bytes).filter(|head| head.entry_bytes == bytes.len())?;
        let (described, body) = bytes.split_at(head.head_bytes);
        Some(Self { head, body, head_hash: hash(seed, described) })
    }

    /// Whether the entry sets rows, and all of them verify.
    pub(super) fn is_intact(&self) -> bool {
        let mut set = self.head.items.iter().filter(|item| item.codec != Codec::Removed);
        self.head.rows > 0 && set.all(|item| self.stored(item).is_some())
    }

    /// Appends the intact rows among `wanted`, in order.
    pub(super) fn read(&self, wanted: &Range<u32>, rows: &mut Vec<(u32, Bytes)>) {
        for item in self.head.items.iter().filter(|item| !overlap(&item.rows, wanted).is_empty()) {
            let Some(stored) = self.stored(item) else { continue };
            match item.codec {
                Codec::Removed => {}
                Codec::Plain => rows.push((item.rows.start, Bytes::copy_from_slice(stored))),
                Codec::Compressed => rows.extend(self.decompress(stored).map(|value| (item.rows.start, value))),
                Codec::Packed => {
                    let unpacked = unpack(&self.head.group, &item.rows, stored);
                    rows.extend(unpacked.filter(|(row, _)| wanted.contains(row)));
                }
            }
        }
    }

    /// Like [`Entry::read`], but leaves a pack as it is if all its rows are wanted.
    pub(super) fn read_cells(&self, wanted: &Range<u32>, cells: &mut Vec<Cell>) {
        for item in &self.head.items {
            let rows = overlap(&item.rows, wanted);
            if item.codec == Codec::Packed && rows == item.rows {
                cells.extend(self.stored(item).map(|stored| Cell::Packed(rows, Bytes::copy_from_slice(stored))));
            } else if !rows.is_empty() {
                let mut found = Vec::new();
                self.read(&rows, &mut found);
                cells.extend(found.into_iter().map(|(row, value)| Cell::Plain(row, value)));
            }
        }
    }

    /// A document's place and record, if the entry has it intact.
    pub(super) fn record(&self) -> Option<(&Place, &'a [u8])> {
        let Group::Document(place) = &self.head.group else { return None };
        Some((place, self.stored(self.head.items.iter().find(|item| item.rows.start == RECORD)?)?))
    }

    fn stored(&self, item: &Item) -> Option<&'a [u8]> {
        let (sum, bytes) = self.body[item.bytes.clone()].split_first_chunk::<CHECKSUM_BYTES>()?;
        (*sum == checksum(self.head_hash, item.rows.start, bytes)).then_some(bytes)
    }

    fn decompress(&self, mut stored: &[u8]) -> Option<Bytes> {
        let change = self.head.items.iter().find(|item| item.codec == Codec::Plain && item.rows.start >= FIRST_CHANGE);
        let dictionary = change.map_or(Some(&[][..]), |change| self.stored(change))?;
        let size = take_number(&mut stored)?;
        lz4_flex::block::decompress_with_dict(stored, size, dictionary).ok().map(Bytes::from)
    }
}

fn checksum(head_hash: u64, row: u32, bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    hash(head_hash.wrapping_add(row.into()), bytes).to_le_bytes()
}

/// Appends the entries for `cells`, which are in the order of their rows.
pub(super) fn put_entries(frame: &mut NewFrame, group: &Group, mut cells: &[Cell]) {
    while !cells.is_empty() {
        let (mut bytes, mut rows) = (0, 0);
        let fits = |cell: &&Cell| {
            bytes += cell.bytes().len() + ITEM_OVERHEAD_BYTES;
            rows += if matches!(cell, Cell::Removed(_)) { 0 } else { cell.rows().len() };
            bytes <= ENTRY_BYTES && rows <= usize::from(u16::MAX)
        };
        let (entry, rest) = cells.split_at(cells.iter().take_while(fits).count().max(1));
        put_entry(frame, group, entry);
        cells = rest;
    }
}

fn put_entry(frame: &mut NewFrame, group: &Group, cells: &[Cell]) {
    let compressed = compress_value(cells);
    let items = cells.iter().map(|cell| match (cell, &compressed) {
        (Cell::Removed(_), _) => (cell.rows(), Codec::Removed, cell.bytes()),
        (Cell::Plain(VALUE, _), Some(compressed)) => (cell.rows(), Codec::Compressed, compressed.as_slice()),
        (Cell::Plain(..), _) => (cell.rows(), Codec::Plain, cell.bytes()),
        (Cell::Packed(..), _) => (cell.rows(), Codec::Packed, cell.bytes()),
    });
    let (seed, out) = frame.tail();
    let start = out.len();
    match group {
        Group::Document(place) => {
            out.push(0);
            out.extend_from_slice(place);
        }
        Group::Single(table, key) => {
            out.extend((0..).zip(KINDS).find(|(_, kind)| *kind == Some(*table)).map(|(kind, _): (u8, _)| kind));
            put_bytes(out, key);
        }
    }
    put_number(out, cells.len() as u64);
    for (rows, codec, bytes) in items.clone() {
        put_number(out, rows.start.into());
        put_number(out, rows.len() as u64 * 4 + codec as u64);
        if codec != Codec::Removed {
            put_number(out, bytes.len() as u64);
        }
    }
    let head_hash = hash(seed, &out[start..]);
    for (rows, _, bytes) in items.filter(|(_, codec, _)| *codec != Codec::Removed) {
        out.extend_from_slice(&checksum(head_hash, rows.start, bytes));
        out.extend_from_slice(bytes);
    }
}

/// `None` without a value, or if it does not shrink.
fn compress_value(cells: &[Cell]) -> Option<Vec<u8>> {
    let Some(Cell::Plain(VALUE, value)) = cells.first() else { return None };
    let change = cells.iter().find(|cell| matches!(cell, Cell::Plain(FIRST_CHANGE.., _)));
    let mut out = Vec::with_capacity(10 + lz4_flex::block::get_maximum_output_size(value.len()));
    put_number(&mut out, value.len() as u64);
    let start = out.len();
    out.resize(out.capacity(), 0);
    let size =
        lz4_flex::block::compress_into_with_dict(value, &mut out[start..], change.map_or(&[], Cell::bytes)).ok()?;
    out.truncate(start + size);
    (out.len() < value.len()).then_some(out)
}

/// Replaces stretches of changes by packs. A pack is rebuilt only once the changes behind it have doubled it or have
/// completed its block, so each change is compressed a few times at most.
pub(super) fn pack_changes(group: &Group, cells: Vec<Cell>) -> Vec<Cell> {
    if cells.len() < PACK_ROWS_MIN && !cells.iter().any(|cell| matches!(cell, Cell::Packed(..))) {
        return cells;
    }
    let is_change = |cell: &Cell| !matches!(cell, Cell::Removed(_)) && cell.rows().start >= FIRST_CHANGE;
    let continues = |one: &Cell, next: &Cell| {
        let (before, after) = (one.rows(), next.rows());
        is_change(one) && is_change(next) && before.end == after.start && block_of(before.start).end > after.start
    };
    let mut packed = Vec::new();
    for stretch in cells.chunk_by(continues) {
        let rows = stretch[0].rows().start..stretch[stretch.len() - 1].rows().end;
        let longest = stretch.iter().map(|cell| cell.rows().len()).max().unwrap_or(0);
        let has_grown = rows.len() >= 2 * longest || rows.end == block_of(rows.start).end;
        let is_due = stretch.len() > 1 && rows.len() >= PACK_ROWS_MIN && has_grown;
        match is_due.then(|| pack(group, stretch, rows.len())).flatten() {
            Some(bytes) => packed.push(Cell::Packed(rows, bytes.into())),
            None => packed.extend_from_slice(stretch),
        }
    }
    packed
}

/// `None` if the changes are too large for a pack.
fn pack(group: &Group, stretch: &[Cell], rows: usize) -> Option<Vec<u8>> {
    let mut block = Block::new();
    for cell in stretch {
        match cell {
            Cell::Removed(_) => {}
            Cell::Plain(row, value) => drop(block.insert(group.key(*row).1, value.clone())),
            Cell::Packed(rows, bytes) => {
                block.extend(unpack(group, rows, bytes).map(|(row, value)| (group.key(row).1, value)));
            }
        }
    }
    pack::encode(&block).filter(|_| block.len() == rows)
}

/// Yields nothing if the pack does not decode.
fn unpack(group: &Group, rows: &Range<u32>, bytes: &[u8]) -> impl Iterator<Item = (u32, Bytes)> + use<> {
    let block = pack::decode(&group.key(rows.start).1, bytes).filter(|block| block.len() == rows.len());
    rows.clone().zip(block.unwrap_or_default().into_values())
}

/// Visits the entries in the payload of a frame, each with its offset in the payload and the bytes of its head. Returns
/// false if one does not parse.
pub(super) fn for_each_head(payload: &[u8], mut visit: impl FnMut(u32, Head, &[u8])) -> bool {
    let mut at = 0;
    while at < payload.len() {
        let Some(head) = Head::parse(&payload[at..]).filter(|head| head.entry_bytes <= payload.len() - at) else {
            return false;
        };
        let (head_bytes, entry_bytes) = (head.head_bytes, head.entry_bytes);
        visit(narrow(at), head, &payload[at..at + head_bytes]);
        at += entry_bytes;
    }
    true
}
