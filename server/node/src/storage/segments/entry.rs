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
//!
//! A *group* is the numbered rows of one document, or any other single row. A document's rows are its stored value, its
//! *record* with its name and heads, and its changes. Its *place* is the key of its record. A *cell* is some rows in
//! memory, and an *item* is a cell on disk. A *pack* compresses consecutive changes within one *block* of 256.
//!
//! For example, creating a small document writes one entry with three items: the value (row 0), the record (row 1) and
//! the first change (row 2).

use std::ops::Range;

use bytes::Bytes;
use knot_engine::knob;
use knot_engine::storage::Table;

use super::frame::{NewFrame, hash, put_bytes, put_number, take_bytes, take_number, to_u32};
use super::rows::{FIRST_CHANGE, Group, RECORD, VALUE, block_of, overlap};
use crate::marks::sometimes;
use crate::storage::pack::{self, Block};
use crate::storage::store::Place;

/// A read of one row reads its whole entry, so an entry is larger than this only if it has a single item.
pub(super) const ENTRY_BYTES: usize = 8 << 10;
const CHECKSUM_BYTES: usize = 8;
/// The longest 64-bit number in LEB128.
const NUMBER_BYTES_MAX: usize = 10;
/// About what an item adds to its bytes.
const ITEM_OVERHEAD_BYTES: usize = CHECKSUM_BYTES + 4;
/// Fewer changes gain too little from a pack.
const PACK_ROWS_MIN: usize = 32;

/// What the first byte of a head means: a document (`None`), or a single row of this table.
const KINDS: [Option<Table>; 4] = [None, Some(Table::Meta), Some(Table::Documents), Some(Table::Changes)];

/// How an item stores its rows.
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

/// The codecs by their number on disk.
const CODECS: [Codec; 4] = [Codec::Removed, Codec::Plain, Codec::Compressed, Codec::Packed];

/// What a head says about one item.
#[derive(Clone, Debug)]
struct Item {
    rows: Range<u32>,
    codec: Codec,
    /// Where the item's checksum and bytes are, counted from the end of the head.
    bytes: Range<usize>,
}

impl Item {
    /// Whether the item sets its rows. Otherwise it removes them.
    fn is_set(&self) -> bool {
        self.codec != Codec::Removed
    }
}

/// The parsed head of an entry.
#[derive(Clone, Debug)]
pub(super) struct Head {
    pub(super) group: Group,
    items: Vec<Item>,
    pub(super) head_bytes: usize,
    pub(super) entry_bytes: usize,
    /// The number of rows that the entry sets.
    pub(super) rows: u16,
}

/// Consecutive rows of an entry that are all set or all removed.
#[derive(Debug)]
pub(super) struct RowSpan {
    pub(super) rows: Range<u32>,
    pub(super) is_set: bool,
}

impl Head {
    /// Parses the head at the start of `bytes`, which need not be intact.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let group = take_group(&mut rest)?;

        let mut items = Vec::new();
        let mut body_bytes = 0_usize;
        let mut rows = 0_u16;
        for _ in 0..take_number::<u16>(&mut rest)? {
            let first_row: u32 = take_number(&mut rest)?;
            let count_and_codec: u64 = take_number(&mut rest)?;
            let count = u32::try_from(count_and_codec / 4).ok()?;
            let codec = CODECS[(count_and_codec % 4) as usize];

            let start = body_bytes;
            if codec != Codec::Removed {
                body_bytes = body_bytes.checked_add(take_number::<u32>(&mut rest)? as usize + CHECKSUM_BYTES)?;
                rows = rows.checked_add(count.try_into().ok()?)?;
            }
            items.push(Item { rows: first_row..first_row.checked_add(count)?, codec, bytes: start..body_bytes });
        }

        let head_bytes = bytes.len() - rest.len();
        Some(Self { group, items, head_bytes, entry_bytes: head_bytes + body_bytes, rows })
    }

    /// Joins the items into the longest possible spans.
    pub(super) fn spans(&self) -> impl Iterator<Item = RowSpan> {
        let spans = self.items.chunk_by(|one, next| one.rows.end == next.rows.start && one.is_set() == next.is_set());
        spans.map(|items| RowSpan {
            rows: items[0].rows.start..items[items.len() - 1].rows.end,
            is_set: items[0].is_set(),
        })
    }
}

/// What a write puts into some rows.
#[derive(Clone, Debug)]
pub(super) enum Cell {
    Removed(Range<u32>),
    /// The number of one row, and its value.
    Plain(u32, Bytes),
    /// Consecutive changes, and the [`mod@pack`] that holds them.
    Packed(Range<u32>, Bytes),
}

impl Cell {
    /// Sets one row to `value`, or removes it for `None`.
    pub(super) fn new(row: u32, value: Option<Bytes>) -> Self {
        match value {
            Some(value) => Self::Plain(row, value),
            None => Self::Removed(row..row + 1),
        }
    }

    fn sets_changes(&self) -> bool {
        !matches!(self, Self::Removed(_)) && self.rows().start >= FIRST_CHANGE
    }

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
        let mut set = self.head.items.iter().filter(|item| item.is_set());
        self.head.rows > 0 && set.all(|item| self.verified(item).is_some())
    }

    /// Appends the intact rows among `wanted`, in order.
    pub(super) fn read(&self, wanted: &Range<u32>, rows: &mut Vec<(u32, Bytes)>) {
        self.visit(wanted, |row, bytes| rows.push((row, Bytes::copy_from_slice(bytes))));
    }

    /// Visits the intact rows among `wanted`, in order.
    pub(super) fn visit(&self, wanted: &Range<u32>, mut visit: impl FnMut(u32, &[u8])) {
        for item in self.head.items.iter().filter(|item| !overlap(&item.rows, wanted).is_empty()) {
            let Some(stored) = self.verified(item) else { continue };
            match item.codec {
                Codec::Removed => {}
                Codec::Plain => visit(item.rows.start, stored),
                Codec::Compressed => {
                    if let Some(value) = self.decompress(stored, &mut Vec::new()) {
                        visit(item.rows.start, value);
                    }
                }
                Codec::Packed => {
                    for (row, change) in unpack(&self.head.group, &item.rows, stored) {
                        if wanted.contains(&row) {
                            visit(row, &change);
                        }
                    }
                }
            }
        }
    }

    /// Like [`Entry::read`], but leaves a pack as it is if all its rows are wanted.
    pub(super) fn read_cells(&self, wanted: &Range<u32>, cells: &mut Vec<Cell>) {
        for item in &self.head.items {
            let rows = overlap(&item.rows, wanted);
            if item.codec == Codec::Packed && rows == item.rows {
                cells.extend(self.verified(item).map(|stored| Cell::Packed(rows, Bytes::copy_from_slice(stored))));
            } else if !rows.is_empty() {
                let mut found = Vec::new();
                self.read(&rows, &mut found);
                cells.extend(found.into_iter().map(|(row, value)| Cell::Plain(row, value)));
            }
        }
    }

    /// A document's stored value, if the entry has it intact. `scratch` takes it if it is compressed.
    pub(super) fn value(&self, scratch: &'a mut Vec<u8>) -> Option<&'a [u8]> {
        let item = self.head.items.first().filter(|item| item.rows.start == VALUE)?;
        match item.codec {
            Codec::Plain => self.verified(item),
            Codec::Compressed => self.decompress(self.verified(item)?, scratch),
            Codec::Removed | Codec::Packed => None,
        }
    }

    /// A document's place and record, if the entry has it intact.
    pub(super) fn record(&self) -> Option<(&Place, &'a [u8])> {
        let Group::Document(place) = &self.head.group else { return None };
        let record = self.head.items.iter().find(|item| item.rows.start == RECORD)?;
        Some((place, self.verified(record)?))
    }

    /// The bytes of an item, if they match its checksum.
    fn verified(&self, item: &Item) -> Option<&'a [u8]> {
        let (sum, bytes) = self.body[item.bytes.clone()].split_first_chunk::<CHECKSUM_BYTES>()?;
        (*sum == checksum(self.head_hash, item.rows.start, bytes)).then_some(bytes)
    }

    fn decompress<'b>(&self, mut stored: &[u8], scratch: &'b mut Vec<u8>) -> Option<&'b [u8]> {
        let change = self.head.items.iter().find(|item| item.codec == Codec::Plain && item.rows.start >= FIRST_CHANGE);
        let dictionary: &[u8] = match change {
            Some(change) => self.verified(change)?,
            None => &[],
        };

        let size: usize = take_number(&mut stored)?;

        // With room to spare, the decoder copies in fixed sizes up to the end.
        const SPARE_BYTES: usize = 64;
        scratch.resize(scratch.len().max(size.checked_add(SPARE_BYTES)?), 0);
        let written = lz4_flex::block::decompress_into_with_dict(stored, scratch, dictionary).ok()?;
        (written == size).then(|| &scratch[..size])
    }
}

fn checksum(head_hash: u64, row: u32, bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    hash(head_hash.wrapping_add(row.into()), bytes).to_le_bytes()
}

/// Appends the entries for `cells`, which are in the order of their rows.
pub(super) fn put_entries(frame: &mut NewFrame, group: &Group, mut cells: &[Cell]) {
    while !cells.is_empty() {
        let (entry, rest) = cells.split_at(cells_in_next_entry(cells));
        put_entry(frame, group, entry);
        cells = rest;
    }
}

/// How many of the first `cells` fit into one entry. A cell that is too large gets an entry to itself.
fn cells_in_next_entry(cells: &[Cell]) -> usize {
    let mut bytes = 0;
    let mut rows = 0;
    for (count, cell) in cells.iter().enumerate() {
        bytes += cell.bytes().len() + ITEM_OVERHEAD_BYTES;
        if !matches!(cell, Cell::Removed(_)) {
            rows += cell.rows().len();
        }
        if bytes > knob!("store_entry_bytes", ENTRY_BYTES) || rows > usize::from(u16::MAX) {
            return count.max(1);
        }
    }
    cells.len()
}

fn put_entry(frame: &mut NewFrame, group: &Group, cells: &[Cell]) {
    let compressed = compress_value(cells);
    let items = cells.iter().map(|cell| match (cell, &compressed) {
        (Cell::Removed(_), _) => (cell.rows(), Codec::Removed, cell.bytes()),
        (Cell::Plain(VALUE, _), Some(compressed)) => (cell.rows(), Codec::Compressed, compressed.as_slice()),
        (Cell::Plain(..), _) => (cell.rows(), Codec::Plain, cell.bytes()),
        (Cell::Packed(..), _) => (cell.rows(), Codec::Packed, cell.bytes()),
    });

    // The head comes first, because the checksums of the items cover it.
    let (seed, out) = frame.tail();
    let start = out.len();
    put_group(out, group);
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

/// Appends the start of a head: its kind, and the place or the key.
fn put_group(out: &mut Vec<u8>, group: &Group) {
    match group {
        Group::Document(place) => {
            out.push(0);
            out.extend_from_slice(place);
        }
        Group::Single(table, key) => {
            out.push(match table {
                Table::Meta => 1,
                Table::Documents => 2,
                Table::Changes => 3,
            });
            put_bytes(out, key);
        }
    }
}

/// Reverses [`put_group`].
fn take_group(rest: &mut &[u8]) -> Option<Group> {
    let kind = *rest.split_off_first()?;
    match KINDS.get(usize::from(kind))? {
        None => Some(Group::Document(rest.split_off(..size_of::<Place>())?.try_into().ok()?)),
        Some(table) => Some(Group::Single(*table, Bytes::copy_from_slice(take_bytes(rest)?))),
    }
}

/// Encodes a document's value as [`Codec::Compressed`]. Returns `None` if `cells` have no value, or if it does not
/// shrink.
fn compress_value(cells: &[Cell]) -> Option<Vec<u8>> {
    let Some(Cell::Plain(VALUE, value)) = cells.first() else { return None };
    let change = cells.iter().find(|cell| matches!(cell, Cell::Plain(FIRST_CHANGE.., _)));
    let dictionary: &[u8] = change.map_or(&[], Cell::bytes);

    let mut out = Vec::with_capacity(NUMBER_BYTES_MAX + lz4_flex::block::get_maximum_output_size(value.len()));
    put_number(&mut out, value.len() as u64);
    let start = out.len();
    out.resize(out.capacity(), 0);
    let size = lz4_flex::block::compress_into_with_dict(value, &mut out[start..], dictionary).ok()?;
    out.truncate(start + size);

    (out.len() < value.len()).then_some(out)
}

/// Replaces long stretches of changes by packs.
pub(super) fn pack_changes(group: &Group, cells: Vec<Cell>) -> Vec<Cell> {
    if cells.len() < knob!("store_pack_rows", PACK_ROWS_MIN)
        && !cells.iter().any(|cell| matches!(cell, Cell::Packed(..)))
    {
        return cells;
    }

    let mut packed = Vec::new();
    for stretch in cells.chunk_by(can_share_pack) {
        let rows = stretch[0].rows().start..stretch[stretch.len() - 1].rows().end;
        if is_worth_packing(stretch, &rows)
            && let Some(bytes) = pack(group, stretch, rows.len())
        {
            packed.push(Cell::Packed(rows, bytes.into()));
            sometimes!("store changes packed");
        } else {
            packed.extend_from_slice(stretch);
        }
    }
    packed
}

/// Whether two cells set consecutive changes of one block.
fn can_share_pack(one: &Cell, next: &Cell) -> bool {
    let before = one.rows();
    let after = next.rows();
    one.sets_changes() && next.sets_changes() && before.end == after.start && block_of(before.start).end > after.start
}

/// A pack is rebuilt only once the changes behind it have doubled it or have completed its block, so each change is
/// compressed a few times at most.
fn is_worth_packing(stretch: &[Cell], rows: &Range<u32>) -> bool {
    if stretch.len() < 2 || rows.len() < knob!("store_pack_rows", PACK_ROWS_MIN) {
        return false;
    }

    let longest_cell_rows = stretch.iter().map(|cell| cell.rows().len()).max().unwrap_or(0);
    let has_doubled = rows.len() >= 2 * longest_cell_rows;
    let completes_block = rows.end == block_of(rows.start).end;
    has_doubled || completes_block
}

/// Builds one pack of `rows` changes. Returns `None` if they are too large, or if a pack among them does not decode.
fn pack(group: &Group, stretch: &[Cell], rows: usize) -> Option<Vec<u8>> {
    let mut block = Block::new();
    for cell in stretch {
        match cell {
            Cell::Removed(_) => {}
            Cell::Plain(row, value) => {
                block.insert(group.key(*row).1, value.clone());
            }
            Cell::Packed(rows, bytes) => {
                block.extend(unpack(group, rows, bytes).map(|(row, value)| (group.key(row).1, value)));
            }
        }
    }

    if block.len() != rows {
        return None;
    }
    pack::encode(&block)
}

/// The rows of a pack, by number. Yields nothing if the pack does not decode.
fn unpack(group: &Group, rows: &Range<u32>, bytes: &[u8]) -> impl Iterator<Item = (u32, Bytes)> + use<> {
    let block = pack::decode(&group.key(rows.start).1, bytes).filter(|block| block.len() == rows.len());
    rows.clone().zip(block.unwrap_or_default().into_values())
}

/// Visits the entries in the payload of a frame, each with its offset in the payload and the bytes of its head. Returns
/// false if one does not parse.
pub(super) fn for_each_head(payload: &[u8], mut visit: impl FnMut(u32, Head, &[u8])) -> bool {
    let mut at = 0;
    while at < payload.len() {
        let Some(head) = Head::parse(&payload[at..]) else { return false };
        let Head { head_bytes, entry_bytes, .. } = head;
        if entry_bytes > payload.len() - at {
            return false;
        }

        visit(to_u32(at), head, &payload[at..at + head_bytes]);
        at += entry_bytes;
    }
    true
}
