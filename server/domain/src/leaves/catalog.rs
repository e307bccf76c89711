//! Finds the documents that differ, by comparing sums of etags over ever smaller ranges of name hashes.
//!
//! A document's *fingerprint* is the first 8 bytes of its etag. The leaf asks for the [`Contents`] of the [`Bucket`] of
//! all hashes, and then for each child bucket whose sum differs from its own, until the server lists the documents.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use knot_engine::documents::DocumentId;
use knot_engine::knob;
use knot_engine::{Etag, Summary, Wall};
use serde::{Deserialize, Serialize};

use super::selection::SyncSet;

const FANOUT: usize = 16;
const DEPTH_MAX: u8 = 15;
/// A bucket with more documents is split.
const LISTED_MAX: usize = 8;
/// Replaces [`LISTED_MAX`] if the leaf lacks the whole bucket, and so needs all its documents anyway.
const LISTED_NEW_MAX: usize = 1_024;

/// The name hashes that start with `depth` hexadecimal digits. The default covers all.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Bucket {
    depth: u8,
    digits: u64,
}

/// What one side holds in a [`Bucket`]: a list if it has few documents there, otherwise sums.
#[derive(Debug, Serialize, Deserialize)]
pub enum Contents {
    /// The wrapping sum of the fingerprints in each child bucket, indexed by the next hexadecimal digit.
    Sums([u64; FANOUT]),
    /// Every selected document in the bucket with its fingerprint, including tombstones.
    Documents(Vec<(DocumentId, u64)>),
}

/// Fingerprints by collection and name hash, including tombstones.
#[derive(Debug, Default)]
pub(super) struct Catalog(BTreeMap<String, BTreeMap<u128, CatalogEntry>>);

/// The latest state of one document.
#[derive(Clone, Debug)]
pub(super) struct CatalogEntry {
    pub(super) id: DocumentId,
    /// `None` once the document is purged, which removes the entry from a catalog.
    pub(super) fingerprint: Option<u64>,
    pub(super) deleted_at: Option<Wall>,
}

/// What the comparison of one bucket has found.
#[derive(Default)]
pub(super) struct Differences {
    /// The child buckets to compare next.
    pub(super) buckets: Vec<Bucket>,
    pub(super) documents: Vec<DocumentId>,
}

impl Bucket {
    /// How many leading bits all hashes of the bucket have in common.
    fn bits(self) -> u32 {
        u32::from(self.depth.min(DEPTH_MAX)) * FANOUT.ilog2()
    }

    fn range(self) -> RangeInclusive<u128> {
        let first = u128::from(self.digits).unbounded_shl(u128::BITS - self.bits());
        let last = first | (u128::MAX >> self.bits());
        first..=last
    }

    fn child(self, digit: usize) -> Self {
        Self { depth: self.depth + 1, digits: self.digits * FANOUT as u64 + digit as u64 }
    }

    /// The digit of the child bucket that contains `hash`.
    fn child_of(self, hash: u128) -> usize {
        usize::from((hash << self.bits()).to_be_bytes()[0]) / FANOUT
    }
}

impl CatalogEntry {
    pub(super) fn new(summary: Summary) -> Self {
        let deleted_at = summary.deleted.then_some(summary.modified);
        Self { id: summary.id, fingerprint: Some(fingerprint(summary.etag)), deleted_at }
    }
}

impl Catalog {
    pub(super) fn set(&mut self, entry: &CatalogEntry) {
        let id = &entry.id;
        let hash = blake3::hash(id.to_string().as_bytes());
        let hash = hash.as_bytes().first_chunk().copied().map_or(0, u128::from_be_bytes);

        let documents = self.0.entry(id.collection().to_owned()).or_default();
        match entry.fingerprint {
            Some(_) => documents.insert(hash, entry.clone()),
            None => documents.remove(&hash),
        };
        if documents.is_empty() {
            self.0.remove(id.collection());
        }
    }

    pub(super) fn ids(&self) -> Vec<DocumentId> {
        self.0.values().flat_map(BTreeMap::values).map(|entry| entry.id.clone()).collect()
    }

    pub(super) fn is_empty(&self, synced: SyncSet<'_>, bucket: Bucket) -> bool {
        self.within(synced, bucket).next().is_none()
    }

    /// The server's answer for one bucket. `is_new` says that the leaf has no document in it.
    pub(super) fn contents(&self, synced: SyncSet<'_>, bucket: Bucket, is_new: bool) -> Contents {
        let listed_max = if is_new { knob!("leaf_listed", LISTED_NEW_MAX) } else { knob!("leaf_listed", LISTED_MAX) };
        if bucket.depth < DEPTH_MAX && self.within(synced, bucket).nth(listed_max).is_some() {
            return Contents::Sums(self.sums(synced, bucket));
        }
        Contents::Documents(self.within(synced, bucket).map(|(_, id, fingerprint)| (id.clone(), fingerprint)).collect())
    }

    /// Compares one bucket with the server's answer.
    pub(super) fn compare(&self, synced: SyncSet<'_>, bucket: Bucket, theirs: Contents) -> Differences {
        match theirs {
            Contents::Sums(theirs) => {
                let ours = self.sums(synced, bucket);
                let differing = (0..FANOUT).filter(|digit| bucket.depth < DEPTH_MAX && ours[*digit] != theirs[*digit]);
                Differences { buckets: differing.map(|digit| bucket.child(digit)).collect(), ..Differences::default() }
            }
            Contents::Documents(theirs) => {
                let mut differing = BTreeMap::from_iter(theirs);
                for (_, id, ours) in self.within(synced, bucket) {
                    if differing.get(id) == Some(&ours) {
                        differing.remove(id);
                    } else {
                        differing.insert(id.clone(), ours);
                    }
                }
                Differences { documents: differing.into_keys().collect(), ..Differences::default() }
            }
        }
    }

    fn sums(&self, synced: SyncSet<'_>, bucket: Bucket) -> [u64; FANOUT] {
        let mut sums = [0_u64; FANOUT];
        for (hash, _, fingerprint) in self.within(synced, bucket) {
            let sum = &mut sums[bucket.child_of(hash)];
            *sum = sum.wrapping_add(fingerprint);
        }
        sums
    }

    /// The synced documents of a bucket, each with its name hash and its fingerprint.
    fn within(&self, synced: SyncSet<'_>, bucket: Bucket) -> impl Iterator<Item = (u128, &DocumentId, u64)> {
        let selected = self.0.iter().filter(move |(collection, _)| synced.selection.matches(collection));
        selected.flat_map(move |(collection, documents)| {
            let keys = synced.readable.keys(collection);
            // A collection without readable keys is not walked at all.
            let documents = (!keys.is_empty()).then(|| documents.range(bucket.range())).into_iter().flatten();
            documents
                .filter(move |(_, entry)| keys.contains(entry.id.key()) && !synced.hides(&entry.id, entry.deleted_at))
                .filter_map(|(hash, entry)| Some((*hash, &entry.id, entry.fingerprint?)))
        })
    }
}

pub(super) fn fingerprint(etag: Etag) -> u64 {
    etag.0.first_chunk().copied().map_or(0, u64::from_le_bytes)
}
