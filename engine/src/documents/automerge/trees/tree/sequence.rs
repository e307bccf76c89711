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
#[derive(Clone, Copy, Debug, Default)]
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
    /// The block where the last search ended, and the live positions before it. Most searches are near the last one.
    cursor: Cell<(usize, usize)>,
}

impl Sequence {
    pub(super) fn from_range(slots: IndexRange, pool: &Pool) -> Self {
        let end = slots.start + slots.len;
        let starts = (slots.start..end.max(slots.start + 1)).step_by(BLOCK_SLOTS_MAX);

        let mut blocks = Vec::with_capacity(starts.len());
        for (number, start) in (0..).zip(starts) {
            let slots: Vec<Serial> = (start..end).take(BLOCK_SLOTS_MAX).map(Serial).collect();
            blocks.push(Block::new(number, low_bits(slots.len()), slots, pool));
        }
        Self { indexes: (1..narrow(blocks.len())).collect(), blocks, len: slots.len, live: slots.len }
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

    /// Where the position `id` belongs, if its author has put it behind `after`, or else at the start.
    ///
    /// It skips the greater ids there: those are concurrent insertions that come first, and their followers.
    pub(super) fn insertion_point(&self, after: Option<Point>, id: Id, pool: &Pool) -> Point {
        let mut point = after.map_or(Point::default(), |after| Point { offset: after.offset + 1, ..after });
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
        let end = match members {
            Members::Range(_) => (0, 0),
            Members::Opened(sequence) => (sequence.blocks.len(), sequence.live as usize),
        };
        Self { members, cursor: Cell::new(end) }
    }

    pub(crate) const fn len(&self) -> usize {
        match self.members {
            Members::Range(slots) => slots.len as usize,
            Members::Opened(sequence) => sequence.live as usize,
        }
    }

    /// The index must be below the length.
    pub(crate) fn get(&self, index: usize) -> Serial {
        let blocks = match self.members {
            Members::Range(slots) => return Serial(slots.start + narrow(index)),
            Members::Opened(sequence) => sequence.blocks(),
        };

        let is_nearer_to_start = index < self.cursor.get().1 / 2;
        let (mut block, mut before) = if is_nearer_to_start { (0, 0) } else { self.cursor.get() };
        while before > index {
            block -= 1;
            before -= blocks[block].live_count();
        }
        while before + blocks[block].live_count() <= index {
            before += blocks[block].live_count();
            block += 1;
        }
        self.cursor.set((block, before));

        let Block { slots, live, .. } = &blocks[block];
        if *live == low_bits(slots.len()) {
            return slots[index - before];
        }
        // Clear the bit of each earlier live slot.
        let remaining = (before..index).fold(*live, |bits, _| bits & (bits - 1));
        slots[remaining.trailing_zeros() as usize]
    }

    /// The index of a live position that is in the block of this number.
    pub(super) fn index_of(&self, number: u32, position: Serial) -> usize {
        let sequence = match self.members {
            Members::Range(slots) => return (position.0 - slots.start) as usize,
            Members::Opened(sequence) => sequence,
        };

        // Count from the end, where most insertions are.
        let Point { block, offset } = sequence.locate(number, position);
        let in_later_blocks: usize = sequence.blocks[block + 1..].iter().map(Block::live_count).sum();
        self.len() - in_later_blocks - (sequence.blocks[block].live >> offset).count_ones() as usize
    }
}

const fn low_bits(count: usize) -> u64 {
    if count >= BLOCK_SLOTS_MAX { u64::MAX } else { (1 << count) - 1 }
}
