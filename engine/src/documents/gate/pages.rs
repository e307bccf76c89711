//! Tells a document that applies its log in pages which versions the rest of the log builds on.

use std::collections::BTreeSet;

use super::{Log, ordinal_of, to_u32};
use crate::identity::ChangeHash;

/// The parents of this many merges are awaited. When a partition heals, each side merges the same heads.
const RECENT_MERGES: usize = 2;

impl Log {
    /// The changes before the index `end` on which later ones depend, or are likely to.
    pub(crate) fn awaited_before(&self, end: usize) -> BTreeSet<ChangeHash> {
        let first_later = ordinal_of(end.saturating_sub(self.dropped));
        let ordinals = ordinal_of(self.kept)..ordinal_of(self.entries.len());
        let merges = ordinals.clone().rev().filter(|ordinal| self.deps_at(*ordinal).len() > 1).take(RECENT_MERGES);

        let children = (first_later..ordinals.end).chain(merges).filter(|ordinal| !self.is_quarantined_at(*ordinal));
        let parents = children.flat_map(|ordinal| self.deps_at(ordinal)).filter(|dep| **dep < first_later);
        parents.map(|parent| *self.hash_at(*parent)).collect()
    }

    /// The sorted heads of the changes before the index `end`. `None` unless the log has all of those since its cut.
    pub(crate) fn heads_before(&self, end: usize) -> Option<Vec<ChangeHash>> {
        let is_within = (self.start()..=self.len()).contains(&end);
        is_within.then(|| self.sorted_hashes(&self.heads_at(to_u32(end - self.dropped))))
    }
}
