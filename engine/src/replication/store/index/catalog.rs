//! Finds index records by key, by name and by index position.
//!
//! Each way to find a record is an [`Order`] or a [`HashOrder`] of entry numbers, which the catalog keeps in step with the
//! records.
//!
//! A key begins with eight bytes that all keys of one scope share, its `tag`. A collection is identified by a number.
//! The [`Sorter`] reads a sort key eight bytes at a time.

use std::collections::{BTreeMap, btree_map};

use super::entries::{Entries, EntryNumber, IndexEntry};
use super::hash_order::HashOrder;
use super::order::{ByName, BySequence, Order, OrderMember};
use super::records::DocumentRecords;
use super::sort::{Sorter, name_word};
use crate::identity::words;
use crate::replication::store::base::Rank;
use crate::replication::store::records::{DocKey, DocumentRecord};

/// The records and their orders. An [`EntryNumber`] is valid until the next removal.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    records: DocumentRecords,
    /// All documents, in one order for each scope tag.
    by_key: BTreeMap<u64, HashOrder>,
    by_sequence: Order<BySequence>,
    /// The live documents, in one order for each collection.
    by_name: BTreeMap<u32, Order<ByName>>,
    /// The deleted documents, in one order for each collection.
    tombstones: BTreeMap<u32, Order<BySequence>>,
}

impl Catalog {
    /// Builds all orders. Sorting all records at once is several times faster than inserting each.
    pub(super) fn new(mut records: DocumentRecords) -> Self {
        let mut sorter = Sorter::default();
        let mut superseded = sorter.sort(records.entries(), |_| true, |entry, index| words(&entry.key.0).nth(index));
        if !superseded.is_empty() {
            // Some keys have several records, of which only the last counts. A removal renumbers the last entry, so
            // remove from the end, and sort again.
            superseded.sort_unstable();
            for number in superseded.iter().rev() {
                records.swap_remove_superseded(*number);
            }
            return Self::new(records);
        }

        // The sorter holds the result of its latest sort.
        let entries = records.entries();
        let by_key = sorter.groups().map(|(tag, numbers)| (tag, HashOrder::from_sorted(numbers, entries))).collect();

        sorter.sort(entries, |_| true, sequence_word);
        let by_sequence = Order::from_sorted(sorter.numbers(), entries);

        let by_name = by_collection(
            &mut sorter,
            entries,
            |entry| !entry.deleted,
            |entry, index| name_word(entry.name.as_bytes(), index),
        );
        let tombstones = by_collection(&mut sorter, entries, |entry| entry.deleted, sequence_word);
        Self { records, by_key, by_sequence, by_name, tombstones }
    }

    pub(super) const fn records(&self) -> &DocumentRecords {
        &self.records
    }

    pub(super) fn entry(&self, number: EntryNumber) -> &IndexEntry {
        &self.records.entries()[number]
    }

    pub(super) fn find(&self, key: &DocKey) -> Option<EntryNumber> {
        self.by_key.get(&scope_tag(key))?.get(key, self.records.entries())
    }

    pub(super) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a DocKey>) {
        let read = keys.filter_map(|key| Some(self.by_key.get(&scope_tag(key))?.prefetch(key)));
        std::hint::black_box(read.fold(0, |all, read| all ^ read));
    }

    pub(super) fn get(&self, key: &DocKey) -> Option<&IndexEntry> {
        self.find(key).map(|number| self.entry(number))
    }

    /// The entries of `start`'s scope whose keys are at least `start`, ascending.
    pub(super) fn keys_from(&self, start: DocKey) -> impl Iterator<Item = &IndexEntry> {
        let numbers =
            self.by_key.get(&scope_tag(&start)).map(|order| order.ascending_from(&start, self.records.entries()));
        numbers.into_iter().flatten().map(|number| self.entry(number))
    }

    pub(super) fn sequences_after(&self, sequence: u64) -> impl Iterator<Item = &IndexEntry> {
        let numbers = self.by_sequence.ascending_from(&sequence, self.records.entries());
        numbers.map(|number| self.entry(number)).skip_while(move |entry| entry.sequence == sequence)
    }

    pub(super) fn names_from(&self, collection: u32, start: &str) -> impl Iterator<Item = &IndexEntry> {
        let order = self.by_name.get(&collection);
        let numbers = order.map(|order| order.ascending_from(start.as_bytes(), self.records.entries()));
        numbers.into_iter().flatten().map(|number| self.entry(number))
    }

    /// The live documents of a collection whose names are below `end`, descending.
    pub(super) fn names_below(&self, collection: u32, end: Option<&[u8]>) -> impl Iterator<Item = &IndexEntry> {
        let numbers = self.by_name.get(&collection).map(|order| order.descending_below(end, self.records.entries()));
        numbers.into_iter().flatten().map(|number| self.entry(number))
    }

    pub(super) fn tombstones_from(&self, collection: u32, sequence: u64) -> impl Iterator<Item = &IndexEntry> {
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

    /// Adds the record of a key that the catalog does not have yet.
    pub(super) fn insert(&mut self, key: DocKey, record: &DocumentRecord) {
        let number = self.records.entries().len();
        self.records.push(key, record);
        self.by_key.entry(scope_tag(&key)).or_default().insert(number, self.records.entries());
        self.link_by_sequence(number);
        self.link_in_collection(number);
    }

    /// Gives an entry the next record of its key.
    pub(super) fn replace(&mut self, number: EntryNumber, record: &DocumentRecord) {
        let entry = self.entry(number);
        if !self.records.has_id(entry, &record.id) {
            // The row of the old record was damaged.
            let key = entry.key;
            self.remove(number);
            return self.insert(key, record);
        }

        // A document that stays live keeps its place among the names.
        let moves_in_collection = entry.deleted || record.deleted;
        self.unlink_by_sequence(number);
        if moves_in_collection {
            self.unlink_in_collection(number);
        }

        self.records.assign(number, record);
        self.link_by_sequence(number);
        if moves_in_collection {
            self.link_in_collection(number);
        }
    }

    pub(super) fn remove(&mut self, number: EntryNumber) {
        self.unlink_by_sequence(number);
        self.unlink_in_collection(number);
        let entries = self.records.entries();
        if let btree_map::Entry::Occupied(mut order) = self.by_key.entry(scope_tag(&entries[number].key)) {
            order.get_mut().remove(number, entries);
            if order.get().is_empty() {
                order.remove();
            }
        }

        // The last entry moves into the free slot, so its orders must learn its new number.
        let last = entries.len() - 1;
        if number != last {
            let IndexEntry { key, collection, deleted, .. } = &entries[last];
            self.by_sequence.renumber(last, number, entries);
            self.by_key.entry(scope_tag(key)).and_modify(|order| order.renumber(last, number, entries));
            if *deleted {
                self.tombstones.entry(*collection).and_modify(|order| order.renumber(last, number, entries));
            } else {
                self.by_name.entry(*collection).and_modify(|order| order.renumber(last, number, entries));
            }
        }
        self.records.swap_remove(number);
    }

    pub(super) fn set_base(&mut self, number: EntryNumber, base: Rank) {
        self.records.set_base(number, base);
    }

    pub(super) fn trust_clock_from(&mut self, uptime_ms: u64) {
        self.records.trust_clock_from(uptime_ms);
    }

    pub(super) fn set_verified(&mut self, number: EntryNumber, verified: u32) {
        self.records.set_verified(number, verified);
    }

    fn link_by_sequence(&mut self, number: EntryNumber) {
        self.by_sequence.insert(number, self.records.entries());
    }

    fn unlink_by_sequence(&mut self, number: EntryNumber) {
        self.by_sequence.remove(number, self.records.entries());
    }

    /// Adds an entry to the tombstones or to the names of its collection.
    fn link_in_collection(&mut self, number: EntryNumber) {
        let entries = self.records.entries();
        let IndexEntry { collection, deleted, .. } = entries[number];
        if deleted {
            self.tombstones.entry(collection).or_default().insert(number, entries);
        } else {
            self.by_name.entry(collection).or_default().insert(number, entries);
        }
    }

    fn unlink_in_collection(&mut self, number: EntryNumber) {
        let IndexEntry { collection, deleted, .. } = *self.entry(number);
        if deleted {
            remove_from(&mut self.tombstones, collection, number, self.records.entries());
        } else {
            remove_from(&mut self.by_name, collection, number, self.records.entries());
        }
    }
}

/// The scope tag of a key, as a number.
fn scope_tag(key: &DocKey) -> u64 {
    words(&key.0).next().unwrap_or(0)
}

/// The word at `index` of a sort key that consists of the sequence number alone.
fn sequence_word(entry: &IndexEntry, index: usize) -> Option<u64> {
    (index == 0).then_some(entry.sequence)
}

/// Removes an entry from the order of its group, and that order too if it is then empty.
fn remove_from<K: Ord, M: OrderMember>(
    orders: &mut BTreeMap<K, Order<M>>,
    group: K,
    number: EntryNumber,
    entries: &Entries,
) {
    let Some(order) = orders.get_mut(&group) else { return };
    order.remove(number, entries);
    if order.is_empty() {
        orders.remove(&group);
    }
}

/// Sorts the selected entries of each collection. `word` gives their sort keys, as for [`Sorter::sort`].
fn by_collection<M: OrderMember>(
    sorter: &mut Sorter,
    entries: &Entries,
    is_selected: fn(&IndexEntry) -> bool,
    word: impl Fn(&IndexEntry, usize) -> Option<u64>,
) -> BTreeMap<u32, Order<M>> {
    // The collection becomes the first word of the sort key, so one sort serves all collections.
    let word = |entry: &IndexEntry, index: usize| match index.checked_sub(1) {
        None => Some(entry.collection.into()),
        Some(index) => word(entry, index),
    };
    sorter.sort(entries, is_selected, word);

    let collection = |first_word| u32::try_from(first_word).expect("the word is the number of a collection");
    sorter.groups().map(|(word, numbers)| (collection(word), Order::from_sorted(numbers, entries))).collect()
}
