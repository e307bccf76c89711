//! Hash sums over a scope's documents, for repair.
//!
//! A document's fingerprint is a keyed hash of its name and heads. A *sum* adds up the fingerprints of a range of keys,
//! and the *root* is the sum of a whole scope. Sums are additive, so updates take constant time. Without the
//! replication secret, an attacker cannot craft documents that cancel out.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::records::{DocKey, hash_prefix};
use crate::identity::ChangeHash;

/// A range of keys has one child for each value of the next byte.
pub(crate) const FANOUT: usize = 256;

/// The digest of a range of documents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sum {
    /// Includes tombstones.
    pub count: u64,
    /// Fingerprints added modulo 2^128.
    pub sum: u128,
}

impl Sum {
    pub(crate) fn add(&mut self, fingerprint: u128) {
        self.count += 1;
        self.sum = self.sum.wrapping_add(fingerprint);
    }

    pub(crate) fn remove(&mut self, fingerprint: u128) {
        self.count = self.count.saturating_sub(1);
        self.sum = self.sum.wrapping_sub(fingerprint);
    }
}

/// What a document adds to the sums. `heads` must be sorted.
pub(crate) fn fingerprint(secret: &[u8; 32], key: &DocKey, heads: &[ChangeHash]) -> u128 {
    let mut hashed = SmallVec::<u8, 88>::new();
    hashed.extend(key.0);
    for head in heads {
        hashed.extend(head.0);
    }
    u128::from_le_bytes(hash_prefix(&blake3::keyed_hash(secret, &hashed)))
}

/// Caches the root and first level. The index computes deeper levels on demand.
#[derive(Clone, Debug)]
pub(crate) struct SumTree {
    children: Vec<Sum>,
    root: Sum,
}

impl Default for SumTree {
    fn default() -> Self {
        Self { children: vec![Sum::default(); FANOUT], root: Sum::default() }
    }
}

impl SumTree {
    pub(crate) fn add(&mut self, key: &DocKey, fingerprint: u128) {
        if let Some(sum) = self.children.get_mut(usize::from(key.first_byte())) {
            sum.add(fingerprint);
            self.root.add(fingerprint);
        }
    }

    pub(crate) fn remove(&mut self, key: &DocKey, fingerprint: u128) {
        if let Some(sum) = self.children.get_mut(usize::from(key.first_byte())) {
            sum.remove(fingerprint);
            self.root.remove(fingerprint);
        }
    }

    pub(crate) const fn root(&self) -> Sum {
        self.root
    }

    pub(crate) fn children(&self) -> &[Sum] {
        &self.children
    }
}
