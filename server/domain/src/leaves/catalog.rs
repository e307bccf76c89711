//! Finds the documents that differ, by comparing sums of etags over ever smaller ranges of name hashes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use knot_engine::Etag;
use knot_engine::documents::DocumentId;
use serde::{Deserialize, Serialize};

use super::selection::Share;

const FANOUT: usize = 16;
const DEPTH_MAX: u8 = 15;
/// A bucket with more documents is split.
const LISTED_MAX: usize = 8;
/// Applies if the leaf lacks the whole bucket.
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
pub(super) struct Catalog(BTreeMap<String, BTreeMap<u128, (DocumentId, u64)>>);

impl Bucket {
    fn bits(self) -> u32 {
        u32::from(self.depth.min(DEPTH_MAX)) * FANOUT.ilog2()
    }

    fn range(self) -> RangeInclusive<u128> {
        let first = u128::from(self.digits).unbounded_shl(u128::BITS - self.bits());
        first..=first | u128::MAX >> self.bits()
    }

    fn child_of(self, hash: u128) -> usize {
        usize::from((hash << self.bits()).to_be_bytes()[0]) / FANOUT
    }
}

impl Catalog {
    pub(super) fn set(&mut self, id: &DocumentId, fingerprint: Option<u64>) {
        let hash = blake3::hash(id.to_string().as_bytes());
        let hash = hash.as_bytes().first_chunk().copied().map_or(0, u128::from_be_bytes);
        let documents = self.0.entry(id.collection().to_owned()).or_default();
        match fingerprint {
            Some(fingerprint) => documents.insert(hash, (id.clone(), fingerprint)),
            None => documents.remove(&hash),
        };
        if documents.is_empty() {
            self.0.remove(id.collection());
        }
    }

    pub(super) fn is_empty(&self, share: Share<'_>, bucket: Bucket) -> bool {
        self.within(share, bucket).next().is_none()
    }

    pub(super) fn contents(&self, share: Share<'_>, bucket: Bucket, is_new: bool) -> Contents {
        let listed_max = if is_new { LISTED_NEW_MAX } else { LISTED_MAX };
        if bucket.depth < DEPTH_MAX && self.within(share, bucket).nth(listed_max).is_some() {
            return Contents::Sums(self.sums(share, bucket));
        }
        Contents::Documents(self.within(share, bucket).map(|(_, entry)| entry.clone()).collect())
    }

    /// Returns the buckets to compare next, and the documents that differ.
    pub(super) fn compare(&self, share: Share<'_>, bucket: Bucket, theirs: Contents) -> (Vec<Bucket>, Vec<DocumentId>) {
        match theirs {
            Contents::Sums(theirs) => {
                let ours = self.sums(share, bucket);
                let differing = (0..FANOUT).filter(|digit| bucket.depth < DEPTH_MAX && ours[*digit] != theirs[*digit]);
                let child =
                    |digit| Bucket { depth: bucket.depth + 1, digits: bucket.digits * FANOUT as u64 + digit as u64 };
                (differing.map(child).collect(), Vec::new())
            }
            Contents::Documents(theirs) => {
                let mut differing = BTreeMap::from_iter(theirs);
                for (_, (id, ours)) in self.within(share, bucket) {
                    if differing.insert(id.clone(), *ours) == Some(*ours) {
                        differing.remove(id);
                    }
                }
                (Vec::new(), differing.into_keys().collect())
            }
        }
    }

    fn sums(&self, share: Share<'_>, bucket: Bucket) -> [u64; FANOUT] {
        let mut sums = [0_u64; FANOUT];
        for (hash, (_, fingerprint)) in self.within(share, bucket) {
            let sum = &mut sums[bucket.child_of(*hash)];
            *sum = sum.wrapping_add(*fingerprint);
        }
        sums
    }

    fn within(&self, share: Share<'_>, bucket: Bucket) -> impl Iterator<Item = (&u128, &(DocumentId, u64))> {
        let selected = self.0.iter().filter(move |(collection, _)| share.selection.matches(collection));
        selected.flat_map(move |(collection, documents)| {
            let keys = share.readable.keys(collection);
            let documents = (!keys.is_empty()).then(|| documents.range(bucket.range())).into_iter().flatten();
            documents.filter(move |(_, (id, _))| keys.contains(id.key()))
        })
    }
}

pub(super) fn fingerprint(etag: Etag) -> u64 {
    etag.0.first_chunk().copied().map_or(0, u64::from_le_bytes)
}
