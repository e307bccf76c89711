//! Stores index records compactly, and in no order.
//!
//! The catalog keeps the sorted orders that find it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::deadlines::Deadlines;
use super::entries::{Entries, EntryNumber, IndexEntry, Name};
use crate::documents::{DocumentId, Scope};
use crate::identity::ChangeHash;
use crate::replication::store::base::Rank;
use crate::replication::store::records::{DocKey, DocumentRecord};
use crate::time::Wall;

/// All records. Each has a fixed-size [`IndexEntry`], and the fields that few documents need are in maps beside it.
#[derive(Debug, Default)]
pub(crate) struct DocumentRecords {
    entries: Entries,
    /// The heads of the documents that do not have exactly one.
    heads: BTreeMap<DocKey, Box<[ChangeHash]>>,
    /// For each trimmed document, the rank of its base snapshot, which also counts the changes that it replaces.
    bases: BTreeMap<DocKey, Rank>,
    /// The number of quarantined changes of each document that has any.
    quarantined: BTreeMap<DocKey, u32>,
    deadlines: Deadlines,
    /// The collections that have entries. An entry stores only the number of its collection.
    collections: BTreeMap<u32, Collection>,
    collection_numbers: BTreeMap<Scope, BTreeMap<Arc<str>, u32>>,
    next_collection: u32,
}

#[derive(Debug)]
struct Collection {
    scope: Scope,
    name: Arc<str>,
    /// How many entries refer to this collection.
    entries: u32,
}

impl DocumentRecords {
    /// Adds an entry, even if its key has one. A [`Catalog`](super::catalog::Catalog) keeps only the last of them.
    pub(crate) fn push(&mut self, key: DocKey, record: &DocumentRecord) {
        // All fields after `name` are placeholders, which `assign` fills in.
        let entry = IndexEntry {
            key,
            collection: self.enter_collection(&record.id),
            name: Name::new(record.id.key()),
            head: ChangeHash([0; 32]),
            sequence: 0,
            modified: Wall(0),
            changes: 0,
            verified: 0,
            deleted: false,
            is_revived_or_expired: false,
            has_one_head: true,
            has_base: false,
        };
        let number = self.entries.push(entry);
        self.assign(number, record);
    }

    /// Sets all fields but the id.
    pub(super) fn assign(&mut self, number: EntryNumber, record: &DocumentRecord) {
        let DocumentRecord {
            id: _,
            ref heads,
            deleted,
            revived,
            sequence,
            modified,
            changes,
            verified,
            quarantined,
            base,
            ref countdowns,
            expired,
        } = *record;

        let entry = &mut self.entries[number];
        entry.deleted = deleted;
        // One flag serves both: only a deleted document has expired, and only an existing one is revived.
        entry.is_revived_or_expired = if deleted { expired } else { revived };
        entry.sequence = sequence;
        entry.modified = Wall(modified);
        entry.changes = changes;
        entry.verified = verified;
        entry.has_one_head = heads.len() == 1;
        if let [head] = heads[..] {
            entry.head = head;
        }

        insert_or_remove(&mut self.heads, entry.key, (!entry.has_one_head).then(|| heads[..].into()));
        insert_or_remove(&mut self.quarantined, entry.key, (quarantined > 0).then_some(quarantined));
        self.deadlines.set(entry.key, countdowns.clone());
        self.set_base(number, base);
    }

    pub(super) fn set_base(&mut self, number: EntryNumber, base: Rank) {
        let entry = &mut self.entries[number];
        entry.has_base = base != Rank::default();
        insert_or_remove(&mut self.bases, entry.key, entry.has_base.then_some(base));
    }

    /// Records how many leading changes of the log have had their trial.
    pub(super) fn set_verified(&mut self, number: EntryNumber, verified: u32) {
        self.entries[number].verified = verified;
    }

    /// Removes a record. The last entry takes over its number.
    pub(super) fn swap_remove(&mut self, number: EntryNumber) {
        let key = self.entries[number].key;
        self.heads.remove(&key);
        self.bases.remove(&key);
        self.quarantined.remove(&key);
        self.deadlines.set(key, None);
        self.swap_remove_superseded(number);
    }

    /// Like [`DocumentRecords::swap_remove`], for an entry whose key was pushed again. The maps stay as they are,
    /// because they describe the later record.
    pub(super) fn swap_remove_superseded(&mut self, number: EntryNumber) {
        let entry = self.entries.swap_remove(number);
        let collection = self.collections.get_mut(&entry.collection).expect("an entry keeps its collection");
        collection.entries -= 1;
        if collection.entries == 0 {
            if let Some(names) = self.collection_numbers.get_mut(&collection.scope) {
                names.remove(&collection.name);
            }
            self.collections.remove(&entry.collection);
            assert!(
                self.collections.is_empty() == (self.entries.len() == 0),
                "a collection lasts as long as its entries"
            );
        }
    }

    pub(super) const fn entries(&self) -> &Entries {
        &self.entries
    }

    pub(super) fn record(&self, entry: &IndexEntry) -> DocumentRecord {
        DocumentRecord {
            id: self.id(entry),
            heads: self.heads(entry).to_vec(),
            deleted: entry.deleted,
            revived: entry.is_revived(),
            expired: entry.is_expired(),
            sequence: entry.sequence,
            modified: entry.modified.0,
            changes: entry.changes,
            verified: entry.verified,
            quarantined: self.quarantined.get(&entry.key).copied().unwrap_or(0),
            base: self.base(entry),
            countdowns: self.deadlines.countdowns(&entry.key).cloned().map(Box::new),
        }
    }

    pub(super) fn id(&self, entry: &IndexEntry) -> DocumentId {
        let Collection { scope, name, .. } = &self.collections[&entry.collection];
        DocumentId::from_parts(scope.clone(), name.clone(), entry.name.as_str().into())
    }

    pub(super) fn has_id(&self, entry: &IndexEntry, id: &DocumentId) -> bool {
        let Collection { scope, name, .. } = &self.collections[&entry.collection];
        entry.name.as_bytes() == id.key().as_bytes() && **name == *id.collection() && scope == id.scope()
    }

    pub(super) fn scope(&self, entry: &IndexEntry) -> &Scope {
        &self.collections[&entry.collection].scope
    }

    pub(super) fn heads<'a>(&'a self, entry: &'a IndexEntry) -> &'a [ChangeHash] {
        if entry.has_one_head { std::slice::from_ref(&entry.head) } else { &self.heads[&entry.key] }
    }

    pub(super) fn base(&self, entry: &IndexEntry) -> Rank {
        if entry.has_base { self.bases[&entry.key] } else { Rank::default() }
    }

    pub(super) fn trust_clock_from(&mut self, uptime_ms: u64) {
        self.deadlines.trust_clock_from(uptime_ms);
    }

    pub(super) const fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }

    pub(super) const fn quarantined(&self) -> &BTreeMap<DocKey, u32> {
        &self.quarantined
    }

    pub(super) fn collection(&self, scope: &Scope, name: &str) -> Option<u32> {
        self.collection_numbers.get(scope)?.get(name).copied()
    }

    /// The names and numbers of a scope's collections, sorted by name.
    pub(super) fn collections(&self, scope: &Scope) -> impl Iterator<Item = (&Arc<str>, u32)> {
        self.collection_numbers.get(scope).into_iter().flatten().map(|(name, number)| (name, *number))
    }

    /// Counts one more entry in the document's collection, and returns the number of that collection.
    fn enter_collection(&mut self, id: &DocumentId) -> u32 {
        let number = self.collection(id.scope(), id.collection()).unwrap_or_else(|| self.add_collection(id));
        self.collections.get_mut(&number).expect("a number names a collection").entries += 1;
        number
    }

    fn add_collection(&mut self, id: &DocumentId) -> u32 {
        while self.collections.contains_key(&self.next_collection) {
            self.next_collection = self.next_collection.wrapping_add(1);
        }
        let number = self.next_collection;

        let (scope, name, _) = id.clone().into_parts();
        self.collection_numbers.entry(scope.clone()).or_default().insert(name.clone(), number);
        self.collections.insert(number, Collection { scope, name, entries: 0 });
        number
    }
}

/// Inserts the value, or removes the key if there is none.
fn insert_or_remove<T>(map: &mut BTreeMap<DocKey, T>, key: DocKey, value: Option<T>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}
