//! A map from [`DocKey`]s that knows the order of their use.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use crate::replication::store::records::DocKey;

/// The values are boxed, so the tree moves only keys and numbers. The order of use is a doubly linked list.
#[derive(Debug)]
pub(super) struct Lru<T> {
    /// The index of each key's link.
    numbers: BTreeMap<DocKey, usize>,
    /// Grows to the greatest number of values that the map has held.
    links: Vec<ListLink<T>>,
    /// The numbers of the links without a value.
    free: Vec<usize>,
    oldest: Option<usize>,
    newest: Option<usize>,
    /// The link whose value was last borrowed for a change. It may be free now, or have another key.
    last_used: usize,
}

/// An element of the list. `older` and `newer` are the numbers of its neighbours.
#[derive(Debug)]
struct ListLink<T> {
    key: DocKey,
    value: Option<Box<T>>,
    older: Option<usize>,
    newer: Option<usize>,
}

impl<T> Default for Lru<T> {
    fn default() -> Self {
        Self { numbers: BTreeMap::new(), links: Vec::new(), free: Vec::new(), oldest: None, newest: None, last_used: 0 }
    }
}

impl<T> Lru<T> {
    pub(super) fn len(&self) -> usize {
        self.numbers.len()
    }

    pub(super) fn get(&self, key: &DocKey) -> Option<&T> {
        self.links[self.find(key)?].value.as_deref()
    }

    pub(super) fn get_mut(&mut self, key: &DocKey) -> Option<&mut T> {
        self.last_used = self.find(key)?;
        self.links[self.last_used].value.as_deref_mut()
    }

    pub(super) fn keys_in(&self, keys: impl RangeBounds<DocKey>) -> impl Iterator<Item = DocKey> {
        self.numbers.range(keys).map(|(key, _)| *key)
    }

    pub(super) fn oldest_first(&self) -> impl Iterator<Item = (DocKey, &T)> {
        let numbers = std::iter::successors(self.oldest, |number| self.links[*number].newer);
        numbers.filter_map(|number| Some((self.links[number].key, self.links[number].value.as_deref()?)))
    }

    /// Marks a value as the newest, after inserting it if necessary.
    pub(super) fn touch(&mut self, key: DocKey, new: impl FnOnce() -> T) -> &mut T {
        let number = *self.numbers.entry(key).or_insert_with(|| self.free.pop().unwrap_or(self.links.len()));
        match self.links.get(number) {
            None => self.links.push(ListLink { key, value: None, older: None, newer: None }),
            Some(ListLink { value: Some(_), .. }) => self.unlink(number),
            // A free link is not in the list.
            Some(_) => {}
        }

        self.last_used = number;
        let older = self.newest.replace(number);
        match older {
            Some(older) => self.links[older].newer = Some(number),
            None => self.oldest = Some(number),
        }

        let link = &mut self.links[number];
        link.key = key;
        link.older = older;
        link.newer = None;
        link.value.get_or_insert_with(|| Box::new(new()))
    }

    pub(super) fn remove(&mut self, key: &DocKey) -> Option<Box<T>> {
        let number = self.numbers.remove(key)?;
        self.unlink(number);
        self.free.push(number);
        assert!(self.numbers.len() + self.free.len() == self.links.len(), "each link is in use or free");
        self.links[number].value.take()
    }

    /// Tries the last link first: a request looks its document up at every step.
    #[inline]
    fn find(&self, key: &DocKey) -> Option<usize> {
        if self.links.get(self.last_used).is_some_and(|link| link.key == *key && link.value.is_some()) {
            return Some(self.last_used);
        }
        self.numbers.get(key).copied()
    }

    /// Takes a link out of the list, and joins its neighbours.
    fn unlink(&mut self, number: usize) {
        let ListLink { older, newer, .. } = self.links[number];
        match older {
            Some(older) => self.links[older].newer = newer,
            None => self.oldest = newer,
        }
        match newer {
            Some(newer) => self.links[newer].older = older,
            None => self.newest = older,
        }
        assert!(self.oldest.is_some() == self.newest.is_some(), "a list has both ends or neither");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Random;

    #[test]
    fn the_map_agrees_with_a_list_in_the_order_of_use() {
        let (mut lru, mut list) = (Lru::default(), Vec::new());
        let mut random = Random::new(&[1; 32], "uses");
        for step in 0..5_000 {
            let key = DocKey([random.bytes()[0] % 6; 24]);
            let held = list.iter().position(|(known, _)| *known == key).map(|at| list.remove(at).1);
            assert_eq!((lru.get(&key).copied(), lru.get_mut(&key).copied()), (held, held));
            if random.index(2) == 0 {
                list.push((key, held.unwrap_or(step)));
                assert_eq!(*lru.touch(key, || step), held.unwrap_or(step));
            } else {
                assert_eq!(lru.remove(&key).map(|value| *value), held);
            }
            assert!(lru.oldest_first().map(|(key, value)| (key, *value)).eq(list.iter().copied()));
            assert!(lru.keys_in(..).eq(BTreeMap::from_iter(list.clone()).into_keys()) && lru.links.len() <= 6);
        }
    }
}
