//! A compact ordered map that is cheap to copy.
//!
//! The items are in sorted chunks that grow in small steps; a B-tree node is a third empty on average. A copy shares the
//! chunks, and a write clones a shared chunk first. Readers can therefore leave the lock with a consistent part of the
//! map, and a backup with all of it.
//!
//! For example, the keys 1, 4, 6 and 9 can be stored as `{4: [1, 4], 9: [6, 9]}`. Key 5 belongs to the first chunk
//! whose *bound* is at least 5, which is the second.

use std::collections::{BTreeMap, btree_map};
use std::hint::black_box;
use std::sync::Arc;

use knot_engine::knob;

const CHUNK_ITEMS_MAX: usize = 64;
/// A full chunk allocates room for this many more items.
const GROWTH_ITEMS: usize = 6;
/// A search walks at most this far from its guess, and then bisects.
const WALK_ITEMS_MAX: usize = 6;

/// The key of a [`SortedMap`].
pub(super) trait SortKey: Clone + Ord {
    /// A number that usually ascends with the key, and is spread evenly. It only guides the search within a chunk.
    fn hash_start(&self) -> u32 {
        0
    }
}

#[derive(Clone, Debug)]
pub(super) struct SortedMap<K, V> {
    /// The chunks by their *bound*. A chunk's keys are at most its bound, and above the previous bound. No chunk is
    /// empty.
    chunks: BTreeMap<K, Chunk<K, V>>,
}

#[derive(Clone, Debug)]
pub(super) struct Chunk<K, V> {
    items: Arc<Vec<(K, V)>>,
    /// The [`SortKey::hash_start`] of the previous bound when the chunk began.
    floor: u32,
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self { chunks: BTreeMap::new() }
    }
}

impl<K: SortKey, V: Clone> SortedMap<K, V> {
    pub(super) fn insert(&mut self, key: K, value: V) {
        let Some((bound, chunk)) = self.chunks.range_mut(&key..).next() else {
            // A key above all bounds goes into the last chunk, and becomes its bound.
            let last = self.chunks.pop_last().map(|(_, chunk)| chunk);
            self.chunks.insert(key.clone(), last.unwrap_or_else(|| Chunk { items: Arc::default(), floor: 0 }));
            return self.insert(key, value);
        };

        let at = chunk.count_below(bound, &key);
        let items = Arc::make_mut(&mut chunk.items);
        if let Some((known_key, known_value)) = items.get_mut(at)
            && *known_key == key
        {
            *known_value = value;
            return;
        }

        if items.len() == items.capacity() {
            items.reserve_exact(GROWTH_ITEMS);
        }
        items.insert(at, (key, value));

        // In a split, the upper half keeps the bound, and the lower half gets its own last key.
        if items.len() >= knob!("store_chunk_items", CHUNK_ITEMS_MAX) {
            let (lower, upper) = items.split_at(items.len() / 2);
            let (lower, upper) = (with_room(lower), with_room(upper));
            *items = upper;

            let lower_bound = lower[lower.len() - 1].0.clone();
            let floor = std::mem::replace(&mut chunk.floor, lower_bound.hash_start());
            self.chunks.insert(lower_bound, Chunk { items: Arc::new(lower), floor });
        }
    }

    pub(super) fn remove(&mut self, key: &K) {
        let Some((bound, chunk)) = self.chunks.range_mut(key..).next() else { return };
        let at = chunk.count_below(bound, key);
        if chunk.items.get(at).is_none_or(|(known, _)| known != key) {
            return;
        }

        let items = Arc::make_mut(&mut chunk.items);
        items.remove(at);
        if items.is_empty() {
            let bound = bound.clone();
            self.chunks.remove(&bound);
        } else if items.capacity() > items.len() + 2 * GROWTH_ITEMS {
            items.shrink_to(items.len() + GROWTH_ITEMS);
        }
    }

    /// The items from `start` on, in order.
    pub(super) fn iter_from(&self, start: K) -> impl Iterator<Item = &(K, V)> {
        let mut chunks = self.chunks.range(&start..);
        let first = chunks.next().map(|(bound, chunk)| &chunk.items[chunk.count_below(bound, &start)..]);
        first.unwrap_or_default().iter().chain(chunks.flat_map(|(_, chunk)| chunk.items.iter()))
    }

    /// Like [`SortedMap::iter_from`] for each of a few keys, but faster.
    pub(super) fn iter_from_each<I: Iterator<Item = K>>(
        &self,
        starts: I,
    ) -> impl Iterator<Item = impl Iterator<Item = &(K, V)>> + use<'_, K, V, I> {
        self.prefetch(starts).into_iter().map(|(start, first, later)| {
            let first = first.map(|(bound, chunk)| &chunk.items[chunk.count_below(bound, &start)..]);
            first.unwrap_or_default().iter().chain(later.flat_map(|(_, chunk)| chunk.items.iter()))
        })
    }

    /// Brings the places of a few keys into the processor's cache, where a large map rarely is.
    ///
    /// One search after another would wait for each of its misses in turn. Here, each step is taken for all keys before
    /// the next, so their misses overlap.
    pub(super) fn prefetch(&self, keys: impl Iterator<Item = K>) -> Vec<Found<'_, K, V>> {
        let find = |key: K| {
            let mut chunks = self.chunks.range(&key..);
            (key, chunks.next(), chunks)
        };
        let found: Vec<Found<'_, K, V>> = keys.map(find).collect();
        let chunks = || found.iter().filter_map(|(key, first, _)| Some((key, (*first)?)));

        black_box(chunks().map(|(_, (_, chunk))| chunk.items.len()).sum::<usize>());
        let mut read = 0;
        for (key, (bound, chunk)) in chunks() {
            let near = chunk.items.iter().skip(chunk.guess(bound, key).saturating_sub(WALK_ITEMS_MAX / 2));
            read = near.take(WALK_ITEMS_MAX).fold(read, |read, (known, _)| read ^ known.hash_start());
        }
        black_box(read);
        found
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.chunks.values().flat_map(|chunk| chunk.items.iter())
    }

    /// A map that has at least the items from `start` up to and including `last`.
    pub(super) fn part(&self, start: &K, last: Option<&K>) -> Self {
        let mut chunks = BTreeMap::new();
        for (bound, chunk) in self.chunks.range(start..) {
            chunks.insert(bound.clone(), chunk.clone());
            if last.is_some_and(|last| bound >= last) {
                break;
            }
        }
        Self { chunks }
    }

    /// What the chunks have allocated.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.chunks.values().map(|chunk| chunk.items.capacity()).sum()
    }
}

/// A key, its chunk with the bound, and the later chunks.
type Found<'a, K, V> = (K, Option<(&'a K, &'a Chunk<K, V>)>, btree_map::Range<'a, K, Chunk<K, V>>);

impl<K: SortKey, V> Chunk<K, V> {
    /// Where `key` would be if the items were spread evenly between the floor and the bound.
    #[inline]
    fn guess(&self, bound: &K, key: &K) -> usize {
        let width = u64::from(bound.hash_start().saturating_sub(self.floor));
        let distance = u64::from(key.hash_start().saturating_sub(self.floor)).min(width);
        usize::try_from(distance * self.items.len() as u64 / (width + 1)).unwrap_or(0)
    }

    /// Counts the items below `key`.
    #[inline]
    fn count_below(&self, bound: &K, key: &K) -> usize {
        let is_below = |(known, _): &(K, V)| known < key;
        let (before, after) = self.items.split_at(self.guess(bound, key));

        if before.last().is_none_or(is_below) {
            let walked = after.iter().take(WALK_ITEMS_MAX).take_while(|item| is_below(item)).count();
            before.len() + if walked < WALK_ITEMS_MAX { walked } else { after.partition_point(is_below) }
        } else {
            let walked = before.iter().rev().take(WALK_ITEMS_MAX).take_while(|item| !is_below(item)).count();
            if walked < WALK_ITEMS_MAX { before.len() - walked } else { before.partition_point(is_below) }
        }
    }
}

/// A copy with room to grow.
fn with_room<T: Clone>(items: &[T]) -> Vec<T> {
    let mut copy = Vec::with_capacity(items.len() + GROWTH_ITEMS);
    copy.extend_from_slice(items);
    copy
}

#[cfg(test)]
mod tests {
    use knot_engine::{Random, Seed};

    use super::*;

    /// Small keys give no guide, and large ones a good one.
    impl SortKey for u64 {
        fn hash_start(&self) -> u32 {
            (self >> 32) as u32
        }
    }

    #[test]
    fn it_behaves_like_a_b_tree_and_its_copies_stay_as_they_were() {
        let mut random = Random::new(&Seed::from([1; 32]), "sorted");
        let (mut map, mut model) = (SortedMap::default(), BTreeMap::new());
        for round in 0..40 {
            let (copy, copied) = (map.clone(), model.clone());
            for value in 0..1_000 {
                let key = random.below(5_000);
                if random.below(40) < round {
                    map.remove(&key);
                    model.remove(&key);
                } else {
                    map.insert(key, value);
                    model.insert(key, value);
                }
            }
            assert!(copy.iter().copied().eq(copied));
            let (start, last) = (random.below(5_000), random.below(5_000));
            let expected = model.range(start..).map(|(key, value)| (*key, *value));
            assert!(map.iter_from(start).copied().eq(expected.clone()));
            let within = |(key, _): &(u64, i32)| *key <= last;
            assert!(
                map.part(&start, Some(&last)).iter_from(start).copied().take_while(within).eq(expected.filter(within))
            );
        }
    }

    #[test]
    fn random_insertions_leave_at_most_a_tenth_unused() {
        let (mut random, mut map) = (Random::new(&Seed::from([2; 32]), "sorted"), SortedMap::default());
        (0..50_000).for_each(|_| map.insert(random.below(u64::MAX), ()));
        assert!(map.capacity() < 55_000, "{}", map.capacity());
    }
}
