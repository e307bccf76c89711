//! The member table, and the hashes by which two nodes compare their tables.
//!
//! Ids form a ring. A block is a sorted vector of the members whose ids share a prefix. Two nodes compare their tables
//! by the hashes of buckets, and exchange the buckets that differ. Unlike blocks, buckets are the same on all nodes.

use std::collections::BTreeMap;

use super::entry::{Entry, name_hash};
use super::message::BUCKETS;
use super::{Record, Status};
use crate::identity::NodeId;

/// Average block length at which all blocks split.
const BLOCK_LEN_AVERAGE_MAX: usize = 32;
const BITS_MAX: u32 = u16::BITS;

#[derive(Clone, Copy, Debug, Default)]
struct Zone {
    live: usize,
    suspect: usize,
}

/// All peers in id order, with cached counts and hashes. Sorted blocks are smaller than a map and allow access by
/// position.
#[derive(Clone, Debug)]
pub(super) struct MemberTable {
    /// Indexed by the first `bits` bits of the id.
    blocks: Vec<Vec<Entry>>,
    bits: u32,
    len: usize,
    /// The sum of the [`state_hash`] of the members in each bucket.
    buckets: Vec<u64>,
    /// The sum of all buckets.
    view: u64,
    live: usize,
    zones: BTreeMap<String, Zone>,
}

impl MemberTable {
    pub(super) fn new() -> Self {
        Self {
            blocks: vec![Vec::new()],
            bits: 0,
            len: 0,
            buckets: vec![0; BUCKETS],
            view: 0,
            live: 0,
            zones: BTreeMap::new(),
        }
    }

    pub(super) fn get(&self, node: &NodeId) -> Option<&Entry> {
        let block = self.blocks.get(self.block_of(node))?;
        block.get(search(block, node).ok()?)
    }

    /// Callers must not change fields that are counted or hashed.
    pub(super) fn get_mut(&mut self, node: &NodeId) -> Option<&mut Entry> {
        let block_index = self.block_of(node);
        let block = self.blocks.get_mut(block_index)?;
        let at = search(block, node).ok()?;
        block.get_mut(at)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.blocks.iter().flatten()
    }

    /// Goes once around the ring from a position. Sampling by position is uniform; sampling by random id is not.
    pub(super) fn iter_from_position(&self, position: usize) -> impl Iterator<Item = &Entry> {
        self.iter_from(self.node_at(position).unwrap_or(NodeId([0; 16])))
    }

    fn node_at(&self, mut position: usize) -> Option<NodeId> {
        for block in &self.blocks {
            if let Some(entry) = block.get(position) {
                return Some(entry.node());
            }
            position -= block.len();
        }
        None
    }

    /// Goes once around the ring, starting at `node`.
    pub(super) fn iter_from(&self, node: NodeId) -> impl Iterator<Item = &Entry> {
        let predecessor = NodeId(u128::from_be_bytes(node.0).wrapping_sub(1).to_be_bytes());
        self.iter_after(predecessor)
    }

    /// Goes once around the ring, starting after `node`.
    pub(super) fn iter_after(&self, node: NodeId) -> impl Iterator<Item = &Entry> {
        let index = self.block_of(&node);
        let earlier_blocks = self.blocks[..index].iter().flatten();
        let later_blocks = self.blocks[index + 1..].iter().flatten();

        let block = &self.blocks[index];
        let (up_to_node, after_node) = block.split_at(block.partition_point(|entry| entry.node() <= node));
        after_node.iter().chain(later_blocks).chain(earlier_blocks).chain(up_to_node)
    }

    pub(super) fn next_after(&self, node: &NodeId, wanted: impl Fn(&Entry) -> bool) -> Option<NodeId> {
        self.iter_after(*node).find(|entry| wanted(entry)).map(Entry::node)
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn live(&self) -> usize {
        self.live
    }

    pub(super) fn live_in(&self, zone: &str) -> usize {
        self.zones.get(zone).map_or(0, |zone| zone.live)
    }

    pub(super) fn suspect_in(&self, zone: &str) -> usize {
        self.zones.get(zone).map_or(0, |zone| zone.suspect)
    }

    /// Each zone, with the number of its live members.
    pub(super) fn zones(&self) -> impl Iterator<Item = (&str, usize)> {
        self.zones.iter().map(|(zone, counts)| (zone.as_str(), counts.live))
    }

    pub(super) fn buckets(&self) -> &[u64] {
        &self.buckets
    }

    /// The hash of the whole table. Nodes with equal hashes need no sync.
    pub(super) fn view(&self) -> u64 {
        self.view
    }

    pub(super) fn insert(&mut self, entry: Entry) {
        self.remove(&entry.node());
        self.count(&entry);
        self.len += 1;
        if self.len > BLOCK_LEN_AVERAGE_MAX * self.blocks.len() && self.bits < BITS_MAX {
            self.split();
        }

        let block_index = self.block_of(&entry.node());
        if let Some(block) = self.blocks.get_mut(block_index) {
            let at = search(block, &entry.node()).expect_err("the member's old entry was removed");
            if block.len() == block.capacity() {
                // Grow slowly: these vectors dominate memory in large clusters.
                block.reserve_exact(1 + block.len() / 8);
            }
            block.insert(at, entry);
        }
    }

    /// Splits every block in two, by the next bit of the id.
    fn split(&mut self) {
        self.bits += 1;
        let bits = self.bits;
        let halves = |mut low: Vec<Entry>| {
            let high = low.split_off(low.partition_point(|entry| first_bits(&entry.node(), bits).is_multiple_of(2)));
            low.shrink_to_fit();
            [low, high]
        };
        self.blocks = std::mem::take(&mut self.blocks).into_iter().flat_map(halves).collect();
        assert_eq!(self.blocks.len(), 1_usize << bits, "every prefix of an id has a block");
    }

    fn block_of(&self, node: &NodeId) -> usize {
        first_bits(node, self.bits)
    }

    pub(super) fn remove(&mut self, node: &NodeId) -> Option<Entry> {
        let block_index = self.block_of(node);
        let block = self.blocks.get_mut(block_index)?;
        let at = search(block, node).ok()?;
        let entry = block.remove(at);
        self.len -= 1;
        self.uncount(&entry);
        Some(entry)
    }

    /// Adds an entry to the cached hashes and counts.
    fn count(&mut self, entry: &Entry) {
        self.update_hashes(entry, u64::wrapping_add);
        if !entry.is_live() {
            return;
        }

        self.live += 1;
        let name = &entry.record().zone;
        if !self.zones.contains_key(name) {
            self.zones.insert(name.clone(), Zone::default());
        }
        if let Some(zone) = self.zones.get_mut(name) {
            zone.live += 1;
            zone.suspect += usize::from(entry.status == Status::Suspect);
        }
    }

    /// Reverts [`Self::count`].
    fn uncount(&mut self, entry: &Entry) {
        self.update_hashes(entry, u64::wrapping_sub);
        if !entry.is_live() {
            return;
        }

        self.live -= 1;
        let name = &entry.record().zone;
        if let Some(zone) = self.zones.get_mut(name) {
            zone.live -= 1;
            zone.suspect -= usize::from(entry.status == Status::Suspect);
            if zone.live == 0 {
                self.zones.remove(name);
            }
        }
    }

    fn update_hashes(&mut self, entry: &Entry, combine: fn(u64, u64) -> u64) {
        // A sync sends no restored member, so it could not remove a difference that one causes.
        if entry.restored {
            return;
        }

        if let Some(bucket) = self.buckets.get_mut(bucket(&entry.node())) {
            let hash = state_hash(entry.record(), entry.status, entry.is_expected);
            *bucket = combine(*bucket, hash);
            self.view = combine(self.view, hash);
        }
    }

    /// The live members that use `name`.
    pub(super) fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = NodeId> + 'a {
        let hash = name_hash(name);
        self.iter().filter(move |entry| entry.is_live() && entry.has_name(name, hash)).map(Entry::node)
    }
}

fn first_bits(node: &NodeId, bits: u32) -> usize {
    let NodeId([high, low, ..]) = *node;
    usize::from(u16::from_be_bytes([high, low])) >> (BITS_MAX - bits)
}

fn search(block: &[Entry], node: &NodeId) -> Result<usize, usize> {
    block.binary_search_by(|entry| entry.node().cmp(node))
}

pub(super) fn bucket(node: &NodeId) -> usize {
    usize::from(node.0.first().copied().unwrap_or(0)) % BUCKETS
}

/// Suspect hashes as alive: suspicions expire, so they do not justify a sync.
pub(super) fn state_hash(record: &Record, status: Status, is_expected: bool) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&record.node.0);
    hasher.update(&record.boot.0);
    hasher.update(&record.incarnation.starts.to_le_bytes());
    hasher.update(&record.incarnation.refutations.to_le_bytes());
    let status = match status {
        Status::Alive | Status::Suspect => 0,
        Status::Failed => 1,
        Status::Left => 2,
    };
    hasher.update(&[status, u8::from(is_expected)]);

    let [a, b, c, d, e, f, g, h, ..] = *hasher.finalize().as_bytes();
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quickcheck::{Gen, QuickCheck};

    use super::*;
    use crate::identity::{Boot, Incarnation};
    use crate::membership::entry::MemberState;
    use crate::time::Instant;

    fn entry(node: NodeId) -> Entry {
        let record = Record {
            node,
            boot: Boot([0; 16]),
            incarnation: Incarnation::default(),
            name: String::new(),
            zone: "z".to_owned(),
            addresses: Vec::new(),
            version: String::new(),
            url: String::new(),
        };
        Entry::new(MemberState { record: Arc::new(record), status: Status::Alive, retired: false }, Instant::ZERO)
    }

    #[test]
    fn a_table_of_any_size_is_in_order() {
        fn holds(ids: Vec<(u16, u8)>, gone: Vec<usize>, from: u16) -> bool {
            let id = |(high, low): (u16, u8)| {
                let [a, b] = high.to_be_bytes();
                NodeId([a, b, low, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0])
            };
            let (mut table, mut known) = (MemberTable::new(), std::collections::BTreeSet::new());
            for node in ids.iter().copied().map(id) {
                table.insert(entry(node));
                known.insert(node);
            }
            for at in gone.into_iter().filter(|_| !ids.is_empty()) {
                let node = id(ids[at % ids.len()]);
                assert_eq!(table.remove(&node).map(|entry| entry.node()), known.take(&node));
            }
            let from = id((from, 1));
            let round = known.range(from..).chain(known.range(..from));
            let place = known.len() / 3;
            let from_place = known.iter().skip(place).chain(known.iter().take(place));
            table.iter().map(Entry::node).eq(known.iter().copied())
                && table.iter_from(from).map(Entry::node).eq(round.copied())
                && table.iter_from_position(place).map(Entry::node).eq(from_place.copied())
                && known.iter().all(|node| table.get(node).is_some_and(|entry| entry.node() == *node))
                && (table.len(), table.live()) == (known.len(), known.len())
        }
        let holds = holds as fn(Vec<(u16, u8)>, Vec<usize>, u16) -> bool;
        QuickCheck::new().rng(Gen::new(500)).tests(300).quickcheck(holds);
    }
}
