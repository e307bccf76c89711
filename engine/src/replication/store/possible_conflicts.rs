//! Remembers which documents may have gained a conflict, so that a search for conflicts need not load the others.
//!
//! If an update adds one ordinary change after a document's only head, its author has seen every value, so it creates
//! no conflict. Any other update may create one.

use std::collections::BTreeMap;

use super::records::DocKey;

/// At this many documents, all are forgotten. That is safe, because unknown updates do not count as plain.
const DOCUMENTS_MAX: usize = 16_384;

/// The documents that may have gained a conflict after some sequence number.
#[derive(Debug)]
pub(super) struct PossibleConflicts {
    /// Nothing is known up to this sequence number.
    start: u64,
    /// The last update of each document that was not plain.
    latest: BTreeMap<DocKey, u64>,
}

impl PossibleConflicts {
    pub(super) const fn after(start: u64) -> Self {
        Self { start, latest: BTreeMap::new() }
    }

    /// Notes that the update with this sequence number was not plain.
    pub(super) fn insert(&mut self, key: DocKey, sequence: u64) {
        if self.latest.len() == DOCUMENTS_MAX {
            self.start = self.latest.values().copied().fold(self.start, u64::max);
            self.latest.clear();
        }

        let latest = self.latest.entry(key).or_default();
        *latest = sequence.max(*latest);
    }

    /// Whether all updates of the document after `sequence` are known to be plain.
    pub(super) fn is_plain_after(&self, key: &DocKey, sequence: u64) -> bool {
        self.start <= sequence && self.latest.get(key).is_none_or(|latest| *latest <= sequence)
    }
}
