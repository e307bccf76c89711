//! Sorted sets of entry numbers.
//!
//! A set does not store the keys that it sorts by: it reads them from the [`Entries`]. Its members are in sorted
//! blocks, and a B-tree finds a block by the lower bound of its keys, the fence key.
//!
//! ```text
//! first         "carl"            "mia"            fences
//! [#7 #2 #9]    [#4 #1 #8 #3]     [#6 #0 #5]       blocks
//! ```

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, btree_map};
use std::fmt::Debug;
use std::ops::Bound::{Excluded, Included, Unbounded};

use super::entries::{Entries, EntryNumber, IndexEntry, Name};

/// A longer block splits. Tests use short blocks, so that few documents reach every case.
const BLOCK_MAX: usize = if cfg!(test) { 8 } else { 128 };
/// A shorter block joins the one before it.
const BLOCK_MIN: usize = BLOCK_MAX / 4;
/// A block's capacity changes by this many members, where a `Vec` would double it.
const CAPACITY_STEP: usize = BLOCK_MAX / 8;
/// The distance between the members that each round of a search compares.
const SEARCH_STRIDES: [usize; 3] = if cfg!(test) { [4, 2, 1] } else { [16, 4, 1] };

/// An entry's number, and the rule that sorts it.
pub(super) trait OrderMember: Copy {
    /// What the members are sorted by.
    type Key: Ord + ?Sized;
    /// An owned copy of a key.
    type Fence: Ord + Clone + Debug + Borrow<Self::Key>;

    fn new(number: EntryNumber, entry: &IndexEntry) -> Self;
    fn number(self) -> EntryNumber;
    fn key(entry: &IndexEntry) -> &Self::Key;
    fn fence(entry: &IndexEntry) -> Self::Fence;

    fn compare(self, key: &Self::Key, entries: &Entries) -> Ordering {
        Self::key(&entries[self.number()]).cmp(key)
    }
}

/// Sorts the documents of one collection by name.
#[derive(Clone, Copy, Debug)]
pub(super) struct ByName(EntryNumber);

/// Sorts documents by sequence number.
#[derive(Clone, Copy, Debug)]
pub(super) struct BySequence(EntryNumber);

/// A sorted set with at most one member for each key. An entry's key must not change while the entry is a member.
#[derive(Debug)]
pub(super) struct Order<M: OrderMember> {
    /// The members below all fences. Only this block may be empty.
    first: Vec<M>,
    rest: BTreeMap<M::Fence, Vec<M>>,
    len: usize,
}

impl<M: OrderMember> Default for Order<M> {
    fn default() -> Self {
        Self { first: Vec::new(), rest: BTreeMap::new(), len: 0 }
    }
}

impl<M: OrderMember> Order<M> {
    /// Builds a set from `numbers`, whose keys must ascend strictly.
    pub(super) fn from_sorted(mut numbers: impl Iterator<Item = EntryNumber>, entries: &Entries) -> Self {
        let first = Self::take_block(&mut numbers, entries);
        let fenced_blocks = std::iter::from_fn(|| {
            let block = Self::take_block(&mut numbers, entries);
            let fence = M::fence(&entries[block.first()?.number()]);
            Some((fence, block))
        });
        let rest: BTreeMap<_, _> = fenced_blocks.collect();

        let len = first.len() + rest.values().map(Vec::len).sum::<usize>();
        Self { first, rest, len }
    }

    /// Fills a block from `numbers`, and leaves it no spare capacity.
    fn take_block(numbers: impl Iterator<Item = EntryNumber>, entries: &Entries) -> Vec<M> {
        let mut block = Vec::with_capacity(BLOCK_MAX);
        block.extend(numbers.take(BLOCK_MAX).map(|number| M::new(number, &entries[number])));
        if block.len() < BLOCK_MAX { block.to_vec() } else { block }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The members from `key` on.
    pub(super) fn ascending_from(&self, key: &M::Key, entries: &Entries) -> Ascending<'_, M> {
        let block = self.block(key);
        let (Ok(at) | Err(at)) = search(block, key, entries);
        Ascending { block: block[at..].iter(), later: self.rest.range::<M::Key, _>((Excluded(key), Unbounded)) }
    }

    /// The members below `key`, greatest first. Without a key, all of them.
    pub(super) fn descending_below(
        &self,
        key: Option<&M::Key>,
        entries: &Entries,
    ) -> impl Iterator<Item = EntryNumber> {
        // The walk begins at the end of the key's block, whose last members may not be below the key.
        let skipped = key.map_or(0, |key| {
            let block = self.block(key);
            let (Ok(at) | Err(at)) = search(block, key, entries);
            block.len() - at
        });

        let fenced = self.rest.range::<M::Key, _>((Unbounded, key.map_or(Unbounded, Included)));
        let blocks = fenced.rev().map(|(_, block)| block).chain([&self.first]);
        blocks.flat_map(|block| block.iter().rev()).skip(skipped).map(|member| member.number())
    }

    /// Adds an entry. It replaces a member with an equal key.
    pub(super) fn insert(&mut self, number: EntryNumber, entries: &Entries) {
        let key = M::key(&entries[number]);
        let member = M::new(number, &entries[number]);
        let block = self.block_mut(key);

        // Sequence numbers always arrive in order, and names often do.
        let is_last = block.last().is_none_or(|last| last.compare(key, entries).is_lt());
        let found = if is_last { Err(block.len()) } else { search(block, key, entries) };

        match found {
            Ok(at) => block[at] = member,
            Err(at) => {
                if block.len() == block.capacity() {
                    block.reserve_exact(CAPACITY_STEP);
                }
                block.insert(at, member);
                if let Some((fence, upper)) = split(block, entries) {
                    self.rest.insert(fence, upper);
                }
                self.len += 1;
            }
        }
    }

    /// Removes the member that has the key of this entry.
    pub(super) fn remove(&mut self, number: EntryNumber, entries: &Entries) {
        let key = M::key(&entries[number]);
        let block = self.block_mut(key);
        let Ok(at) = search(block, key, entries) else { return };
        block.remove(at);

        if block.capacity() - block.len() > 2 * CAPACITY_STEP || block.is_empty() {
            // An allocator may keep the whole allocation of a vector that shrinks in place.
            *block = block.to_vec();
        }
        if block.len() < BLOCK_MIN {
            self.join(key, entries);
        }
        self.len -= 1;
    }

    /// Call just before the entry `from` moves to the slot `to`.
    pub(super) fn renumber(&mut self, from: EntryNumber, to: EntryNumber, entries: &Entries) {
        let key = M::key(&entries[from]);
        let block = self.block_mut(key);
        if let Ok(at) = search(block, key, entries)
            && block[at].number() == from
        {
            block[at] = M::new(to, &entries[from]);
        }
    }

    /// Appends the block of `key` to the one before it.
    fn join(&mut self, key: &M::Key, entries: &Entries) {
        let fence = self.rest.range::<M::Key, _>((Unbounded, Included(key))).next_back().map(|(at, _)| at.clone());
        let Some(short) = fence.and_then(|fence| self.rest.remove::<M::Fence>(&fence)) else { return };

        // Without its fence, the key falls into the block before.
        let before = self.block_mut(key);
        before.reserve_exact(short.len());
        before.extend(short);
        if let Some((fence, upper)) = split(before, entries) {
            self.rest.insert(fence, upper);
        }
    }

    /// The block in which `key` is, or would be inserted.
    fn block(&self, key: &M::Key) -> &[M] {
        self.rest.range::<M::Key, _>((Unbounded, Included(key))).next_back().map_or(&self.first, |(_, block)| block)
    }

    fn block_mut(&mut self, key: &M::Key) -> &mut Vec<M> {
        // Keys that arrive in order need no search.
        let is_in_last = self.rest.last_key_value().is_some_and(|(fence, _)| fence.borrow() <= key);
        let end = if is_in_last { Unbounded } else { Included(key) };
        let fenced = self.rest.range_mut::<M::Key, _>((Unbounded, end)).next_back();
        fenced.map_or(&mut self.first, |(_, block)| block)
    }
}

/// Like a binary search, but each round compares several members. Their cache misses overlap, which those of a binary
/// search cannot.
fn search<M: OrderMember>(block: &[M], key: &M::Key, entries: &Entries) -> Result<usize, usize> {
    // The first member that is not below the key is always within `start..=end`.
    let mut start = 0;
    let mut end = block.len();
    for stride in SEARCH_STRIDES {
        let groups = block[start..end].chunks_exact(stride);
        let runs_below = groups.filter(|run| run[stride - 1].compare(key, entries).is_lt()).count();
        start += stride * runs_below;
        end = end.min(start + stride - 1);
    }

    let is_found = block.get(start).is_some_and(|member| member.compare(key, entries).is_eq());
    if is_found { Ok(start) } else { Err(start) }
}

/// Takes the upper half from a block that is too long.
fn split<M: OrderMember>(block: &mut Vec<M>, entries: &Entries) -> Option<(M::Fence, Vec<M>)> {
    if block.len() <= BLOCK_MAX {
        return None;
    }

    let (lower, upper) = block.split_at(block.len() / 2);
    assert!(lower.len() >= BLOCK_MIN && upper.len() <= BLOCK_MAX, "one split gives two chunks of legal length");
    let fenced = (M::fence(&entries[upper[0].number()]), upper.to_vec());
    *block = lower.to_vec();
    Some(fenced)
}

/// The iterator of [`Order::ascending_from`].
pub(super) struct Ascending<'a, M: OrderMember> {
    block: std::slice::Iter<'a, M>,
    later: btree_map::Range<'a, M::Fence, Vec<M>>,
}

impl<M: OrderMember> Iterator for Ascending<'_, M> {
    type Item = EntryNumber;

    fn next(&mut self) -> Option<EntryNumber> {
        if self.block.as_slice().is_empty() {
            self.block = self.later.next()?.1.iter();
        }
        self.block.next().map(|member| member.number())
    }
}

impl OrderMember for ByName {
    type Key = [u8];
    type Fence = Name;

    fn new(number: EntryNumber, _: &IndexEntry) -> Self {
        Self(number)
    }

    fn number(self) -> EntryNumber {
        self.0
    }

    fn key(entry: &IndexEntry) -> &[u8] {
        entry.name.as_bytes()
    }

    fn fence(entry: &IndexEntry) -> Name {
        entry.name.clone()
    }
}

impl OrderMember for BySequence {
    type Key = u64;
    type Fence = u64;

    fn new(number: EntryNumber, _: &IndexEntry) -> Self {
        Self(number)
    }

    fn number(self) -> EntryNumber {
        self.0
    }

    fn key(entry: &IndexEntry) -> &u64 {
        &entry.sequence
    }

    fn fence(entry: &IndexEntry) -> u64 {
        entry.sequence
    }
}
