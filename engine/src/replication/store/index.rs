//! The in-memory index of durable state. About 300 bytes per document.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use super::base::Rank;
use super::records::{DocKey, DocumentRecord, SCOPE_TAG_BYTES, prefix_end, scope_tag};
use super::tree::{FANOUT, Sum, Tree, fingerprint};
use crate::api::{Etag, RootHash, ScopeStatus, Summary};
use crate::documents::{DocumentId, Scope};
use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;
use crate::time::Wall;

const ETAG_CONTEXT: &str = "knot 2026 etag";
const EPOCH: u32 = 0;
/// Overflow advances the start of the change feed.
const DROPPED_MAX: usize = 65_536;

/// `heads` must be sorted.
pub(crate) fn etag(heads: &[ChangeHash]) -> Etag {
    let mut hasher = blake3::Hasher::new_derive_key(ETAG_CONTEXT);
    hasher.update(&EPOCH.to_le_bytes());
    for head in heads {
        hasher.update(&head.0);
    }
    let [bytes @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = *hasher.finalize().as_bytes();
    Etag(bytes)
}

/// Stores the usual single head inline.
#[derive(Debug)]
enum Heads {
    One(ChangeHash),
    Many(Box<[ChangeHash]>),
}

impl Heads {
    fn new(heads: &[ChangeHash]) -> Self {
        match heads {
            [one] => Self::One(*one),
            many => Self::Many(many.into()),
        }
    }

    fn as_slice(&self) -> &[ChangeHash] {
        match self {
            Self::One(head) => std::slice::from_ref(head),
            Self::Many(heads) => heads,
        }
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Collection {
    scope: Scope,
    name: Arc<str>,
}

#[derive(Debug, Default)]
struct Names {
    /// Excludes deleted documents.
    keys: BTreeSet<Arc<str>>,
    /// The sequence numbers of the deleted documents.
    tombstones: BTreeSet<u64>,
}

#[derive(Debug)]
struct Entry {
    collection: Arc<Collection>,
    key: Arc<str>,
    heads: Heads,
    sequence: u64,
    modified: Wall,
    changes: u32,
    verified: u32,
    quarantined: u32,
    base: Rank,
    deleted: bool,
    revived: bool,
}

impl Entry {
    fn id(&self) -> DocumentId {
        DocumentId::from_parts(self.collection.scope.clone(), self.collection.name.clone(), self.key.clone())
    }

    fn record(&self) -> DocumentRecord {
        DocumentRecord {
            id: self.id(),
            heads: self.heads.as_slice().to_vec(),
            deleted: self.deleted,
            revived: self.revived,
            sequence: self.sequence,
            modified: self.modified.0,
            changes: self.changes,
            verified: self.verified,
            quarantined: self.quarantined,
            base: self.base,
        }
    }
}

#[derive(Debug, Default)]
struct ScopeTotals {
    tree: Tree,
    deleted: u64,
}

#[derive(Debug)]
pub(crate) struct Index {
    secret: [u8; 32],
    faults: Faults,
    entries: BTreeMap<DocKey, Entry>,
    /// Omits [`DocKey`]s, which are cheaper to recompute.
    collections: BTreeMap<Arc<Collection>, Names>,
    by_sequence: BTreeMap<u64, DocKey>,
    scopes: BTreeMap<Scope, ScopeTotals>,
    quarantined: u64,
    /// High-water mark, including purged documents.
    sequence: u64,
    /// The greatest sequence number missing from the feed.
    feed_start: u64,
    /// Deletes for the change feed: documents that were purged elsewhere before their tombstones arrived here.
    dropped: BTreeMap<u64, Summary>,
    /// Damaged documents, visible only to repair.
    hidden: BTreeSet<DocKey>,
}

impl Index {
    pub(crate) fn new(secret: [u8; 32], faults: Faults) -> Self {
        Self {
            secret,
            faults,
            entries: BTreeMap::new(),
            collections: BTreeMap::new(),
            by_sequence: BTreeMap::new(),
            scopes: BTreeMap::new(),
            quarantined: 0,
            sequence: 0,
            feed_start: 0,
            dropped: BTreeMap::new(),
            hidden: BTreeSet::new(),
        }
    }

    pub(crate) fn key(&self, id: &DocumentId) -> DocKey {
        DocKey::of(&self.secret, id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn contains(&self, key: &DocKey) -> bool {
        self.entries.contains_key(key)
    }

    pub(crate) fn record(&self, key: &DocKey) -> Option<DocumentRecord> {
        self.entries.get(key).map(Entry::record)
    }

    pub(crate) fn heads(&self, key: &DocKey) -> Option<&[ChangeHash]> {
        self.entries.get(key).map(|entry| entry.heads.as_slice())
    }

    pub(crate) fn summary(&self, key: &DocKey) -> Option<Summary> {
        self.entries.get(key).filter(|_| !self.is_hidden(key)).map(|entry| summary(&entry.record()))
    }

    /// `record` must be durable.
    pub(super) fn update(&mut self, key: DocKey, record: DocumentRecord) {
        self.remove(&key);
        let DocumentRecord { id, heads, deleted, revived, sequence, modified, changes, verified, quarantined, base } =
            record;
        self.sequence = self.sequence.max(sequence);
        let fingerprint = self.fingerprint(&key, &heads, deleted);
        let totals = self.scopes.entry(id.scope().clone()).or_default();
        totals.tree.add(&key, fingerprint);
        totals.deleted += u64::from(deleted);
        self.quarantined += u64::from(quarantined);
        self.by_sequence.insert(sequence, key);
        let (scope, name, document_key) = id.into_parts();
        let collection = self.collection(Collection { scope, name });
        if let Some(names) = self.collections.get_mut(&collection) {
            if deleted {
                names.tombstones.insert(sequence);
            } else {
                names.keys.insert(document_key.clone());
            }
        }
        let heads = Heads::new(&heads);
        let modified = Wall(modified);
        let entry = Entry {
            collection,
            key: document_key,
            heads,
            sequence,
            modified,
            changes,
            verified,
            quarantined,
            base,
            deleted,
            revived,
        };
        self.entries.insert(key, entry);
    }

    pub(super) fn purge(&mut self, key: &DocKey, deleted: Option<Summary>) {
        let mut lost = self.entries.get(key).map(|entry| entry.sequence);
        if let Some(summary) = deleted {
            self.sequence = self.sequence.max(summary.sequence);
            self.dropped.insert(summary.sequence, summary);
            lost = self.dropped.keys().next().copied().filter(|_| self.dropped.len() > DROPPED_MAX);
        }
        self.feed_start = self.feed_start.max(lost.unwrap_or(0));
        while let Some(oldest) = self.dropped.first_entry().filter(|oldest| *oldest.key() <= self.feed_start) {
            oldest.remove();
        }
        self.remove(key);
    }

    pub(super) fn recall(&mut self, feed_start: u64, sequence: u64) {
        (self.feed_start, self.sequence) = (feed_start, self.sequence.max(sequence).max(feed_start));
    }

    pub(crate) const fn feed_start(&self) -> u64 {
        self.feed_start
    }

    pub(crate) fn is_hidden(&self, key: &DocKey) -> bool {
        self.hidden.contains(key)
    }

    pub(super) fn set_hidden(&mut self, key: DocKey, is_hidden: bool) {
        if is_hidden {
            self.hidden.insert(key);
        } else {
            self.hidden.remove(&key);
        }
    }

    /// Returns the number of newly trimmed changes.
    pub(super) fn set_base(&mut self, key: &DocKey, base: Rank) -> u32 {
        let Some(entry) = self.entries.get_mut(key) else { return 0 };
        entry.verified = entry.verified.max(base.changes);
        base.changes.saturating_sub(std::mem::replace(&mut entry.base, base).changes)
    }

    pub(crate) fn with_tombstones(&self, scope: &Scope) -> impl Iterator<Item = Arc<str>> {
        let found =
            self.collections.iter().filter(move |(of, names)| of.scope == *scope && !names.tombstones.is_empty());
        found.map(|(collection, _)| collection.name.clone())
    }

    pub(crate) fn tombstones(
        &self,
        scope: &Scope,
        name: &Arc<str>,
        range: RangeInclusive<u64>,
        limit: usize,
    ) -> Vec<(u64, DocKey)> {
        let names = self.collections.get(&Collection { scope: scope.clone(), name: name.clone() });
        let Some(names) = names.filter(|_| !range.is_empty()) else { return Vec::new() };
        let sequences = names.tombstones.range(range).take(limit);
        sequences.filter_map(|sequence| Some((*sequence, *self.by_sequence.get(sequence)?))).collect()
    }

    pub(crate) fn updated_after(&self, sequence: u64) -> impl Iterator<Item = (DocKey, DocumentRecord)> {
        let later = self.by_sequence.range((Bound::Excluded(sequence), Bound::Unbounded));
        later.filter_map(|(_, key)| Some((*key, self.record(key)?)))
    }

    pub(super) fn remove(&mut self, key: &DocKey) {
        let Some(old) = self.entries.remove(key) else { return };
        let heads = old.heads.as_slice();
        let fingerprint = self.fingerprint(key, heads, old.deleted);
        planted!(self.faults, SumKept if heads.len() > 1, let fingerprint = 0);
        if let Some(totals) = self.scopes.get_mut(&old.collection.scope) {
            totals.tree.remove(key, fingerprint);
            totals.deleted -= u64::from(old.deleted);
        }
        self.quarantined -= u64::from(old.quarantined);
        self.by_sequence.remove(&old.sequence);
        if let Some(names) = self.collections.get_mut(&old.collection) {
            names.keys.remove(&old.key);
            names.tombstones.remove(&old.sequence);
            if names.keys.is_empty() && names.tombstones.is_empty() {
                self.collections.remove(&old.collection);
            }
        }
    }

    fn fingerprint(&self, key: &DocKey, heads: &[ChangeHash], deleted: bool) -> u128 {
        planted!(self.faults, FirstHeadOnly, let heads = heads.get(..1).unwrap_or(heads));
        planted!(self.faults, TombstoneNotSummed if deleted, let heads = &[]);
        fingerprint(&self.secret, key, heads)
    }

    fn collection(&mut self, collection: Collection) -> Arc<Collection> {
        if let Some((known, _)) = self.collections.get_key_value(&collection) {
            return known.clone();
        }
        let shared = Arc::new(collection);
        self.collections.insert(shared.clone(), Names::default());
        shared
    }

    /// Registers a possibly empty scope.
    pub(super) fn hold(&mut self, scope: Scope) {
        self.scopes.entry(scope).or_default();
    }

    /// Persisted with the document's next change.
    pub(super) fn set_verified(&mut self, key: &DocKey, verified: u32) {
        if let Some(entry) = self.entries.get_mut(key) {
            entry.verified = verified.min(entry.changes);
        }
    }

    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    pub(crate) fn quarantined(&self) -> u64 {
        self.quarantined
    }

    pub(crate) fn with_quarantined(&self) -> impl Iterator<Item = (DocumentId, u32)> {
        self.entries.values().filter(|entry| entry.quarantined > 0).map(|entry| (entry.id(), entry.quarantined))
    }

    pub(crate) fn root(&self, scope: &Scope) -> Sum {
        self.scopes.get(scope).map(|totals| totals.tree.root()).unwrap_or_default()
    }

    /// The sums of the children of `prefix`.
    pub(crate) fn split(&self, scope: &Scope, prefix: &[u8]) -> Vec<Sum> {
        if prefix.is_empty() {
            return self.scopes.get(scope).map_or_else(|| vec![Sum::default(); FANOUT], |t| t.tree.children().to_vec());
        }
        let mut sums = vec![Sum::default(); FANOUT];
        for (key, heads) in self.range(scope, prefix) {
            let child = key.0.get(SCOPE_TAG_BYTES + prefix.len()).copied().unwrap_or(0);
            if let Some(sum) = sums.get_mut(usize::from(child)) {
                sum.add(self.fingerprint(key, heads, self.is_deleted(key)));
            }
        }
        sums
    }

    pub(crate) fn range(&self, scope: &Scope, prefix: &[u8]) -> impl Iterator<Item = (&DocKey, &[ChangeHash])> {
        let (start, end) = self.bounds(scope, prefix);
        self.entries.range((Bound::Included(start), end)).map(|(key, entry)| (key, entry.heads.as_slice()))
    }

    pub(crate) fn id(&self, key: &DocKey) -> Option<DocumentId> {
        self.entries.get(key).map(Entry::id)
    }

    pub(crate) fn is_deleted(&self, key: &DocKey) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.deleted)
    }

    pub(crate) fn key_prefix(&self, scope: &Scope, prefix: &[u8]) -> Vec<u8> {
        [&scope_tag(&self.secret, scope)[..], prefix].concat()
    }

    fn bounds(&self, scope: &Scope, prefix: &[u8]) -> (DocKey, Bound<DocKey>) {
        let full = self.key_prefix(scope, prefix);
        let end = prefix_end(&full).map_or(Bound::Unbounded, |end| Bound::Excluded(padded(&end)));
        (padded(&full), end)
    }

    pub(crate) fn list(
        &self,
        scope: &Scope,
        collection: &str,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Vec<Summary> {
        let name = Collection { scope: scope.clone(), name: collection.into() };
        let Some(names) = self.collections.get(&name) else { return Vec::new() };
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            Some(_) | None => Bound::Included(prefix),
        };
        names
            .keys
            .range::<str, _>((start, Bound::Unbounded))
            .take_while(|key| key.starts_with(prefix))
            .map(|key| DocumentId::from_parts(name.scope.clone(), name.name.clone(), key.clone()))
            .filter_map(|id| self.summary(&self.key(&id)))
            .take(limit)
            .collect()
    }

    pub(crate) fn collections(&self, scope: &Scope) -> Vec<(Arc<str>, usize)> {
        let first = Collection { scope: scope.clone(), name: "".into() };
        self.collections
            .range(Arc::new(first)..)
            .take_while(|(collection, _)| collection.scope == *scope)
            .map(|(collection, names)| (collection.name.clone(), names.keys.len()))
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    pub(crate) fn changes_since(&self, sequence: u64, limit: usize) -> Vec<Summary> {
        let later = (Bound::Excluded(sequence), Bound::Unbounded);
        let updated = self.by_sequence.range(later).filter_map(|(_, key)| self.summary(key));
        let dropped = self.dropped.range(later).filter(|(_, summary)| !self.contains(&self.key(&summary.id)));
        let mut changes: Vec<Summary> =
            updated.take(limit).chain(dropped.take(limit).map(|(_, summary)| summary.clone())).collect();
        changes.sort_by_key(|summary| summary.sequence);
        changes.truncate(limit);
        changes
    }

    pub(crate) fn scopes(&self) -> Vec<ScopeStatus> {
        self.scopes
            .iter()
            .map(|(scope, totals)| {
                let root = totals.tree.root();
                ScopeStatus {
                    scope: scope.clone(),
                    documents: root.count - totals.deleted,
                    deleted: totals.deleted,
                    root: RootHash(root.sum),
                }
            })
            .collect()
    }
}

pub(crate) fn summary(record: &DocumentRecord) -> Summary {
    Summary {
        id: record.id.clone(),
        etag: etag(&record.heads),
        deleted: record.deleted,
        revived: record.revived,
        sequence: record.sequence,
        modified: record.modified(),
        changes: record.changes,
    }
}

fn padded(prefix: &[u8]) -> DocKey {
    let mut key = [0; 24];
    key.iter_mut().zip(prefix).for_each(|(to, from)| *to = *from);
    DocKey(key)
}
