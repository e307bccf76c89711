//! An ordered map that wastes almost no memory and whose copies share their content.
//!
//! The items are in sorted chunks that grow in small steps; a B-tree node is a third empty on average. A copy shares the
//! chunks, and a write clones a shared chunk first. Readers can therefore leave the lock with a consistent part of the
//! map, and a backup with all of it.
//!
//! For example, the keys 1, 4, 6 and 9 can be stored as `{4: [1, 4], 9: [6, 9]}`. Key 5 belongs to the first chunk
//! whose *bound* is at least 5, which is the second.

use std::collections::BTreeMap;
use std::sync::Arc;

use knot_engine::knob;

const CHUNK_ITEMS_MAX: usize = 128;
/// A full chunk allocates room for this many more items.
const GROWTH_ITEMS: usize = 8;
/// The step of the first round of [`count_below`].
const STRIDE_ITEMS: usize = 8;

#[derive(Clone, Debug)]
pub(super) struct SortedMap<K, V> {
    /// The chunks by their *bound*. A chunk's keys are at most its bound, and above the previous bound. No chunk is
    /// empty.
    chunks: BTreeMap<K, Arc<Vec<(K, V)>>>,
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self { chunks: BTreeMap::new() }
    }
}

impl<K: Clone + Ord, V: Clone> SortedMap<K, V> {
    pub(super) fn insert(&mut self, key: K, value: V) {
        // A key above all bounds goes into the last chunk, and becomes its bound.
        if self.chunks.last_key_value().is_none_or(|(bound, _)| *bound < key) {
            let last = self.chunks.pop_last().map(|(_, chunk)| chunk);
            self.chunks.insert(key.clone(), last.unwrap_or_default());
        }

        let (_, chunk) = self.chunks.range_mut(&key..).next().expect("the last bound was raised");
        let chunk = Arc::make_mut(chunk);
        let at = count_below(chunk, &key);
        if let Some((known_key, known_value)) = chunk.get_mut(at)
            && *known_key == key
        {
            *known_value = value;
            return;
        }

        if chunk.len() == chunk.capacity() {
            chunk.reserve_exact(GROWTH_ITEMS);
        }
        chunk.insert(at, (key, value));

        // In a split, the upper half keeps the bound, and the lower half gets its own last key.
        if chunk.len() >= knob!("store_chunk_items", CHUNK_ITEMS_MAX) {
            let upper = chunk.split_off(chunk.len() / 2);
            let mut lower = std::mem::replace(chunk, upper);
            lower.shrink_to_fit();
            self.chunks.insert(lower[lower.len() - 1].0.clone(), Arc::new(lower));
        }
    }

    pub(super) fn remove(&mut self, key: &K) {
        let Some((bound, chunk)) = self.chunks.range_mut(key..).next() else { return };
        let at = count_below(chunk, key);
        if chunk.get(at).is_none_or(|(known, _)| known != key) {
            return;
        }

        let chunk = Arc::make_mut(chunk);
        chunk.remove(at);
        if chunk.is_empty() {
            let bound = bound.clone();
            self.chunks.remove(&bound);
        } else if chunk.capacity() > chunk.len() + 2 * GROWTH_ITEMS {
            chunk.shrink_to(chunk.len() + GROWTH_ITEMS);
        }
    }

    /// The items from `start` on, in order.
    pub(super) fn iter_from(&self, start: K) -> impl Iterator<Item = &(K, V)> {
        let mut chunks = self.chunks.range(&start..).map(|(_, chunk)| chunk.as_slice());
        let first = chunks.next().map(|chunk| &chunk[count_below(chunk, &start)..]);
        first.into_iter().chain(chunks).flatten()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.chunks.values().flat_map(|chunk| chunk.iter())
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
        self.chunks.values().map(|chunk| chunk.capacity()).sum()
    }
}

/// Counts the items below `key`: first whole strides, by their last items, and then the items of the next stride.
///
/// A chunk is rarely in the processor's cache. A binary search would wait for each of its misses in turn, whereas these
/// two rounds of comparisons are independent, so their misses overlap.
fn count_below<K: Ord, V>(items: &[(K, V)], key: &K) -> usize {
    let is_below = |(known, _): &&(K, V)| known < key;
    let skipped = STRIDE_ITEMS * items.iter().skip(STRIDE_ITEMS - 1).step_by(STRIDE_ITEMS).filter(is_below).count();
    skipped + items[skipped..].iter().take(STRIDE_ITEMS - 1).filter(is_below).count()
}

#[cfg(test)]
mod tests {
    use knot_engine::{Random, Seed};

    use super::*;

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
