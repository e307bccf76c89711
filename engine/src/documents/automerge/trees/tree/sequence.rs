//! The slots of a container in their order, once that is no longer the order of their serials.
//!
//! The slots lie in blocks of up to 64, so an insertion shifts only one block, and a search skips whole blocks. A
//! block keeps its number when others are inserted before it, so a position can remember where it is.

use std::cell::Cell;
use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use crate::documents::automerge::format::Id;
use crate::documents::automerge::trees::pool::{IndexRange, Pool, Serial, narrow};

const BLOCK_SLOTS_MAX: usize = u64::BITS as usize;

/// It has at least one block, and only a sole block can be empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sequence {
    blocks: Vec<Block>,
    /// The index of each block by its number, from number 1 on. Block 0 is always the first.
    indexes: Vec<u32>,
    len: u32,
    live: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Block {
    pub(super) number: u32,
    pub(super) slots: Vec<Serial>,
    /// One bit for each slot, which is set if it has a live value. Only a list clears them.
    live: u64,
    /// The lowest counter among the ids of the slots.
    lowest_counter: u32,
}

/// A point in a sequence: the index of a block, and an offset in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Point {
    block: usize,
    offset: usize,
}

/// The slots of any container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Members<'a> {
    /// Consecutive serials. In a list, all have a live value.
    Range(IndexRange),
    Opened(&'a Sequence),
}

/// Iterates over [`Members`].
#[derive(Clone)]
pub(crate) struct SlotIter<'a> {
    range: std::ops::Range<u32>,
    block: std::slice::Iter<'a, Serial>,
    later_blocks: std::slice::Iter<'a, Block>,
}

/// The positions of a list that have a live value, by their index.
#[derive(Clone, Debug)]
pub(crate) struct LivePositions<'a> {
    members: Members<'a>,
    cursor: Cursor,
}

/// The block where the last search by index ended, and the live slots before it. Most searches are near the last one.
#[derive(Clone, Debug, Default)]
pub(super) struct Cursor(Cell<(usize, usize)>);

impl Sequence {
    pub(super) fn from_range(slots: IndexRange, pool: &Pool) -> Self {
        let slots: Vec<Serial> = (slots.start..slots.start + slots.len).map(Serial).collect();
        Self::from_slots(&slots, |_| true, pool)
    }

    pub(super) fn from_slots(slots: &[Serial], is_live: impl Fn(Serial) -> bool, pool: &Pool) -> Self {
        let mut blocks = Vec::with_capacity(slots.len().div_ceil(BLOCK_SLOTS_MAX).max(1));
        for (number, slots) in (0..).zip(slots.chunks(BLOCK_SLOTS_MAX)) {
            let live = slots.iter().rev().fold(0, |bits, slot| bits << 1 | u64::from(is_live(*slot)));
            blocks.push(Block::new(number, live, slots.to_vec(), pool));
        }
        if blocks.is_empty() {
            blocks.push(Block::new(0, 0, Vec::new(), pool));
        }

        let live = narrow(blocks.iter().map(Block::live_count).sum());
        Self { indexes: (1..narrow(blocks.len())).collect(), blocks, len: narrow(slots.len()), live }
    }

    pub(super) fn blocks(&self) -> &[Block] {
        &self.blocks
    }

    /// Finds a slot in the block of this number.
    pub(super) fn locate(&self, number: u32, slot: Serial) -> Point {
        let block = number.checked_sub(1).map_or(0, |earlier| self.indexes[earlier as usize] as usize);
        let offset = self.blocks[block].slots.iter().rposition(|other| *other == slot);
        Point { block, offset: offset.expect("a position knows its block") }
    }

    /// Like [`slice::binary_search_by`], for the fields of a map.
    pub(super) fn search(&self, compare: impl Fn(Serial) -> Ordering) -> Result<Serial, Point> {
        let block = self.blocks[1..].partition_point(|block| compare(block.slots[0]).is_le());
        let slots = &self.blocks[block].slots;
        slots.binary_search_by(|slot| compare(*slot)).map(|at| slots[at]).map_err(|offset| Point { block, offset })
    }

    /// Like [`slice::partition_point`].
    pub(super) fn partition_point(&self, is_before: impl Fn(Serial) -> bool) -> Point {
        let block = self.blocks[1..].partition_point(|block| is_before(block.slots[0]));
        Point { block, offset: self.blocks[block].slots.partition_point(|slot| is_before(*slot)) }
    }

    pub(super) const fn live_len(&self) -> usize {
        self.live as usize
    }

    pub(super) fn is_live(&self, at: Point) -> bool {
        self.blocks[at.block].live >> at.offset & 1 == 1
    }

    /// The number of live slots before a slot. It counts from the end, where most insertions are.
    pub(super) fn live_before(&self, Point { block, offset }: Point) -> usize {
        let in_later_blocks: usize = self.blocks[block + 1..].iter().map(Block::live_count).sum();
        self.live_len() - in_later_blocks - (self.blocks[block].live >> offset).count_ones() as usize
    }

    pub(super) const fn cursor_at_end(&self) -> Cursor {
        Cursor(Cell::new((self.blocks.len(), self.live_len())))
    }

    /// The live slot with this index, which must be below their number.
    pub(super) fn live_slot(&self, index: usize, Cursor(cursor): &Cursor) -> Serial {
        let blocks = self.blocks();
        let is_nearer_to_start = index < cursor.get().1 / 2;
        let (mut block, mut before) = if is_nearer_to_start { (0, 0) } else { cursor.get() };
        while before > index {
            block -= 1;
            before -= blocks[block].live_count();
        }
        while before + blocks[block].live_count() <= index {
            before += blocks[block].live_count();
            block += 1;
        }
        cursor.set((block, before));

        let Block { slots, live, .. } = &blocks[block];
        if *live == low_bits(slots.len()) {
            return slots[index - before];
        }
        // Clear the bit of each earlier live slot.
        let remaining = (before..index).fold(*live, |bits, _| bits & (bits - 1));
        slots[remaining.trailing_zeros() as usize]
    }

    /// Where the position `id` belongs, if its author has put it behind `after`, or else at the start.
    ///
    /// It skips the greater ids there: those are concurrent insertions that come first, and their followers.
    pub(super) fn insertion_point(&self, after: Option<Point>, id: Id, pool: &Pool) -> Point {
        let mut point = after.map_or(Point::default(), Point::next);
        loop {
            let Block { slots, lowest_counter, .. } = &self.blocks[point.block];
            if *lowest_counter <= id.counter
                && let Some(skipped) = slots[point.offset..].iter().position(|slot| pool.id(*slot) < id)
            {
                return Point { offset: point.offset + skipped, ..point };
            }
            if point.block + 1 == self.blocks.len() {
                return Point { offset: slots.len(), ..point };
            }
            point = Point { block: point.block + 1, offset: 0 };
        }
    }

    /// Inserts a live slot. Calls `on_placed` with it and each slot that has changed its block, and their block.
    pub(super) fn insert(&mut self, mut at: Point, slot: Serial, pool: &Pool, mut on_placed: impl FnMut(Serial, u32)) {
        const HALF: usize = BLOCK_SLOTS_MAX / 2;

        if self.blocks[at.block].slots.len() == BLOCK_SLOTS_MAX {
            let second = self.split(at.block, HALF, pool);
            second.slots.iter().for_each(|slot| on_placed(*slot, second.number));
            if at.offset > HALF {
                at = Point { block: at.block + 1, offset: at.offset - HALF };
            }
        }

        let block = &mut self.blocks[at.block];
        let earlier = low_bits(at.offset);
        block.slots.insert(at.offset, slot);
        block.live = (block.live & earlier) | (1 << at.offset) | ((block.live & !earlier) << 1);
        block.lowest_counter = block.lowest_counter.min(pool.id(slot).counter);
        on_placed(slot, block.number);

        self.len += 1;
        self.live += 1;
    }

    /// Call it when a position gains its first live value, or loses its last.
    pub(super) fn toggle_live(&mut self, at: Point) {
        let block = &mut self.blocks[at.block];
        self.live -= block.live.count_ones();
        block.live ^= 1 << at.offset;
        self.live += block.live.count_ones();
    }

    pub(super) fn set_live(&mut self, at: Point, is_live: bool) {
        if self.is_live(at) != is_live {
            self.toggle_live(at);
        }
    }

    /// Moves all but the first `kept` slots of a block into a new one, and returns that.
    fn split(&mut self, index: usize, kept: usize, pool: &Pool) -> &Block {
        let number = narrow(self.blocks.len());
        let first = &mut self.blocks[index];
        let second = Block::new(number, first.live >> kept, first.slots.split_off(kept), pool);
        *first = Block::new(first.number, first.live & low_bits(kept), std::mem::take(&mut first.slots), pool);

        self.blocks.insert(index + 1, second);
        self.indexes.push(0);
        for (index, block) in self.blocks.iter().enumerate().skip(index + 1) {
            self.indexes[block.number as usize - 1] = narrow(index);
        }
        &self.blocks[index + 1]
    }
}

impl Point {
    /// The point behind the slot that is at this one.
    pub(super) const fn next(self) -> Self {
        Self { offset: self.offset + 1, ..self }
    }
}

impl Block {
    fn new(number: u32, live: u64, slots: Vec<Serial>, pool: &Pool) -> Self {
        let lowest_counter = slots.iter().map(|slot| pool.id(*slot).counter).min().unwrap_or(u32::MAX);
        Self { number, slots, live, lowest_counter }
    }

    const fn live_count(&self) -> usize {
        self.live.count_ones() as usize
    }
}

impl<'a> Members<'a> {
    pub(super) const fn len(self) -> u32 {
        match self {
            Self::Range(slots) => slots.len,
            Self::Opened(sequence) => sequence.len,
        }
    }

    #[inline]
    pub(super) fn iter(self) -> SlotIter<'a> {
        let (range, blocks) = match self {
            Self::Range(slots) => (slots.start..slots.start + slots.len, &[][..]),
            Self::Opened(sequence) => (0..0, sequence.blocks()),
        };
        SlotIter { range, block: [].iter(), later_blocks: blocks.iter() }
    }

    /// The slots before one that is in the block of this number, the nearest first.
    pub(super) fn before(self, number: u32, slot: Serial) -> impl Iterator<Item = Serial> + use<'a> {
        let (range, earlier_blocks, in_block) = match self {
            Self::Range(slots) => (slots.start..slot.0, &[][..], &[][..]),
            Self::Opened(sequence) => {
                let Point { block, offset } = sequence.locate(number, slot);
                (0..0, &sequence.blocks[..block], &sequence.blocks[block].slots[..offset])
            }
        };
        let in_blocks = earlier_blocks.iter().flat_map(|block| &block.slots).chain(in_block).copied();
        range.map(Serial).chain(in_blocks).rev()
    }
}

impl Iterator for SlotIter<'_> {
    type Item = Serial;

    #[inline(always)]
    fn next(&mut self) -> Option<Serial> {
        if let Some(serial) = self.range.next() {
            return Some(Serial(serial));
        }
        if self.block.len() == 0 {
            self.block = self.later_blocks.next()?.slots.iter();
        }
        self.block.next().copied()
    }
}

impl<'a> LivePositions<'a> {
    pub(super) fn new(members: Members<'a>) -> Self {
        let cursor = match members {
            Members::Range(_) => Cursor::default(),
            Members::Opened(sequence) => sequence.cursor_at_end(),
        };
        Self { members, cursor }
    }

    pub(crate) const fn len(&self) -> usize {
        match self.members {
            Members::Range(slots) => slots.len as usize,
            Members::Opened(sequence) => sequence.live_len(),
        }
    }

    /// The index must be below the length.
    pub(crate) fn get(&self, index: usize) -> Serial {
        match self.members {
            Members::Range(slots) => Serial(slots.start + narrow(index)),
            Members::Opened(sequence) => sequence.live_slot(index, &self.cursor),
        }
    }

    /// The index of a live position that is in the block of this number.
    pub(super) fn index_of(&self, number: u32, position: Serial) -> usize {
        match self.members {
            Members::Range(slots) => (position.0 - slots.start) as usize,
            Members::Opened(sequence) => sequence.live_before(sequence.locate(number, position)),
        }
    }
}

impl Default for LivePositions<'_> {
    fn default() -> Self {
        Self::new(Members::Range(IndexRange::default()))
    }
}

const fn low_bits(count: usize) -> u64 {
    if count >= BLOCK_SLOTS_MAX { u64::MAX } else { (1 << count) - 1 }
}
