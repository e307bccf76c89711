//! A map from operation ids, for the many lookups of a read.

use std::collections::BTreeMap;

use super::op::{Author, Id};

/// Each author's operations arrive in ascending order, so they lie in one sorted array. That takes half the memory of a
/// B-tree of ids, and a lookup compares an author once and then only counters.
#[derive(Clone, Debug)]
pub(super) struct IdMap<T> {
    authors: BTreeMap<Author, AuthorEntries<T>>,
    len: usize,
}

/// The entries of one author, as two parallel arrays sorted by counter.
#[derive(Clone, Debug)]
struct AuthorEntries<T> {
    counters: Vec<u32>,
    values: Vec<T>,
}

impl<T> Default for IdMap<T> {
    fn default() -> Self {
        Self { authors: BTreeMap::new(), len: 0 }
    }
}

impl<T> IdMap<T> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, id: &Id) -> Option<&T> {
        let run = self.authors.get(&id.author)?;
        run.values.get(run.find(id.counter).ok()?)
    }

    pub(super) fn get_mut(&mut self, id: &Id) -> Option<&mut T> {
        let run = self.authors.get_mut(&id.author)?;
        let index = run.find(id.counter).ok()?;
        run.values.get_mut(index)
    }

    pub(super) fn contains_key(&self, id: &Id) -> bool {
        self.get(id).is_some()
    }

    /// The id must be new.
    pub(super) fn insert(&mut self, id: Id, value: T) {
        let run = self.authors.entry(id.author).or_insert(AuthorEntries { counters: Vec::new(), values: Vec::new() });
        let index = run.find(id.counter).expect_err("the id is new");

        // Doubling would leave up to half of a large document's memory unused.
        if run.values.len() == run.values.capacity() {
            run.values.reserve_exact(run.values.len() / 4 + 2);
        }
        run.counters.insert(index, id.counter);
        run.values.insert(index, value);
        assert_eq!(run.counters.len(), run.values.len(), "each counter has its value");
        self.len += 1;
    }
}

impl<T> AuthorEntries<T> {
    fn find(&self, counter: u32) -> Result<usize, usize> {
        // Without gaps, as in a new document, the counter gives the index.
        let index = self.counters.first().and_then(|first| counter.checked_sub(*first)).unwrap_or(0) as usize;
        if self.counters.get(index) == Some(&counter) { Ok(index) } else { self.counters.binary_search(&counter) }
    }
}
