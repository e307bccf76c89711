//! Finds records by key, by name and by sequence number.

use std::collections::BTreeMap;

use super::entries::{Entries, Entry, Number};
use super::order::{ByKey, ByName, BySequence, Member, Order};
use super::records::Records;
use super::sort::{Sorter, name_word};
use crate::identity::words;
use crate::replication::store::base::Rank;
use crate::replication::store::records::{DocKey, DocumentRecord};

/// A [`Number`] is valid until the next removal.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    records: Records,
    /// By scope tag.
    by_key: BTreeMap<u64, Order<ByKey>>,
    by_sequence: Order<BySequence>,
    /// By collection. Excludes deleted documents.
    by_name: BTreeMap<u32, Order<ByName>>,
    /// By collection.
    tombstones: BTreeMap<u32, Order<BySequence>>,
}

impl Catalog {
    /// Sorting all records at once is several times faster than inserting each.
    pub(super) fn new(mut records: Records) -> Self {
        let mut sorter = Sorter::default();
        let mut superseded = sorter.sort(records.entries(), |_| true, |entry, index| words(&entry.key.0).nth(index));
        if !superseded.is_empty() {
            superseded.sort_unstable();
            superseded.iter().rev().for_each(|number| records.swap_remove_superseded(*number));
            return Self::new(records);
        }
        let entries = records.entries();
        let by_key = sorter.groups().map(|(tag, numbers)| (tag, Order::of_sorted(numbers, entries))).collect();
        let sequence = |entry: &Entry, index| (index == 0).then_some(entry.sequence);
        sorter.sort(entries, |_| true, sequence);
        let by_sequence = Order::of_sorted(sorter.numbers(), entries);
        let by_name = by_collection(&mut sorter, entries, false, |entry, at| name_word(entry.name.as_bytes(), at));
        let tombstones = by_collection(&mut sorter, entries, true, sequence);
        Self { records, by_key, by_sequence, by_name, tombstones }
    }

    pub(super) const fn records(&self) -> &Records {
        &self.records
    }

    pub(super) fn entry(&self, number: Number) -> &Entry {
        &self.records.entries()[number]
    }

    pub(super) fn find(&self, key: &DocKey) -> Option<Number> {
        self.by_key.get(&tag(key))?.get(key, self.records.entries())
    }

    pub(super) fn get(&self, key: &DocKey) -> Option<&Entry> {
        self.find(key).map(|number| self.entry(number))
    }

    /// The entries of `start`'s scope, from it on.
    pub(super) fn keys_from(&self, start: DocKey) -> impl Iterator<Item = &Entry> {
        let numbers = self.by_key.get(&tag(&start)).map(|order| order.ascending_from(&start, self.records.entries()));
        numbers.into_iter().flatten().map(|number| self.entry(number))
    }

    pub(super) fn sequences_after(&self, sequence: u64) -> impl Iterator<Item = &Entry> {
        let numbers = self.by_sequence.ascending_from(&sequence, self.records.entries());
        numbers.map(|number| self.entry(number)).skip_while(move |entry| entry.sequence == sequence)
    }

    pub(super) fn names_from(&self, collection: u32, start: &str) -> impl Iterator<Item = &Entry> {
        let order = self.by_name.get(&collection);
        let numbers = order.map(|order| order.ascending_from(start.as_bytes(), self.records.entries()));
        numbers.into_iter().flatten().map(|number| self.entry(number))
    }

    /// Greatest first.
    pub(super) fn names_below(&self, collection: u32, end: Option<&[u8]>) -> impl Iterator<Item = &Entry> {
        let numbers = self.by_name.get(&collection).map(|order| order.descending_below(end, self.records.entries()));
        numbers.into_iter().flatten().map(|number| self.entry(number))
    }

    pub(super) fn tombstones_from(&self, collection: u32, sequence: u64) -> impl Iterator<Item = &Entry> {
        let order = self.tombstones.get(&collection);
        let numbers = order.map(|order| order.ascending_from(&sequence, self.records.entries()));
        numbers.into_iter().flatten().map(|number| self.entry(number))
    }

    /// The number of documents that are not deleted.
    pub(super) fn live(&self, collection: u32) -> usize {
        self.by_name.get(&collection).map_or(0, Order::len)
    }

    pub(super) fn has_tombstones(&self, collection: u32) -> bool {
        self.tombstones.contains_key(&collection)
    }

    /// The key must be new.
    pub(super) fn insert(&mut self, key: DocKey, record: &DocumentRecord) {
        let number = self.records.entries().len();
        self.records.push(key, record);
        self.by_key.entry(tag(&key)).or_default().insert(number, self.records.entries());
        self.link(number, true);
    }

    /// Gives an entry the next record of its key.
    pub(super) fn replace(&mut self, number: Number, record: &DocumentRecord) {
        let entry = self.entry(number);
        if !self.records.has_id(entry, &record.id) {
            // The row of the old record was damaged.
            let key = entry.key;
            self.remove(number);
            return self.insert(key, record);
        }
        let with_name = entry.deleted || record.deleted;
        self.unlink(number, with_name);
        self.records.assign(number, record);
        self.link(number, with_name);
    }

    pub(super) fn remove(&mut self, number: Number) {
        self.unlink(number, true);
        let entries = self.records.entries();
        remove_from(&mut self.by_key, tag(&entries[number].key), number, entries);
        let last = entries.len() - 1;
        if number != last {
            let Entry { key, collection, deleted, .. } = &entries[last];
            self.by_sequence.renumber(last, number, entries);
            self.by_key.entry(tag(key)).and_modify(|order| order.renumber(last, number, entries));
            if *deleted {
                self.tombstones.entry(*collection).and_modify(|order| order.renumber(last, number, entries));
            } else {
                self.by_name.entry(*collection).and_modify(|order| order.renumber(last, number, entries));
            }
        }
        self.records.swap_remove(number);
    }

    pub(super) fn set_base(&mut self, number: Number, base: Rank) {
        self.records.set_base(number, base);
    }

    pub(super) fn trust_clock_from(&mut self, uptime_ms: u64) {
        self.records.trust_clock_from(uptime_ms);
    }

    pub(super) fn set_verified(&mut self, number: Number, verified: u32) {
        self.records.set_verified(number, verified);
    }

    fn link(&mut self, number: Number, with_name: bool) {
        let entries = self.records.entries();
        let Entry { collection, deleted, .. } = entries[number];
        self.by_sequence.insert(number, entries);
        if deleted {
            self.tombstones.entry(collection).or_default().insert(number, entries);
        } else if with_name {
            self.by_name.entry(collection).or_default().insert(number, entries);
        }
    }

    fn unlink(&mut self, number: Number, with_name: bool) {
        let Entry { collection, deleted, .. } = *self.entry(number);
        self.by_sequence.remove(number, self.records.entries());
        if deleted {
            remove_from(&mut self.tombstones, collection, number, self.records.entries());
        } else if with_name {
            remove_from(&mut self.by_name, collection, number, self.records.entries());
        }
    }
}

fn tag(key: &DocKey) -> u64 {
    words(&key.0).next().unwrap_or(0)
}

/// Leaves no empty order.
fn remove_from<K: Ord, M: Member>(orders: &mut BTreeMap<K, Order<M>>, of: K, number: Number, entries: &Entries) {
    let Some(order) = orders.get_mut(&of) else { return };
    order.remove(number, entries);
    if order.is_empty() {
        orders.remove(&of);
    }
}

/// Sorts the deleted or the other documents of each collection.
fn by_collection<M: Member>(
    sorter: &mut Sorter,
    entries: &Entries,
    deleted: bool,
    word: impl Fn(&Entry, usize) -> Option<u64>,
) -> BTreeMap<u32, Order<M>> {
    let word = |entry: &Entry, index: usize| match index.checked_sub(1) {
        None => Some(entry.collection.into()),
        Some(index) => word(entry, index),
    };
    sorter.sort(entries, |entry| entry.deleted == deleted, word);
    let collection = |first_word| u32::try_from(first_word).expect("the word is the number of a collection");
    sorter.groups().map(|(word, numbers)| (collection(word), Order::of_sorted(numbers, entries))).collect()
}
