//! Finds out how much of a long log a version needs, with only one page of that log in memory.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::documents::Document;
use crate::identity::ChangeHash;
use crate::replication::store::stored::read_from;

/// What the pages so far have shown.
#[derive(Debug)]
pub(super) struct VersionSurvey {
    /// The log index of the first change.
    start: u32,
    changes: Vec<SurveyedChange>,
    /// The size of all those changes.
    bytes: usize,
}

#[derive(Debug)]
struct SurveyedChange {
    hash: ChangeHash,
    deps: Vec<ChangeHash>,
    bytes: usize,
}

/// The surveyed changes that a version consists of.
pub(super) struct VersionExtent {
    /// The log index after the last of them.
    pub(super) end: u32,
    pub(super) bytes: usize,
    pub(super) has_all_heads: bool,
}

impl VersionSurvey {
    pub(super) const fn new(start: u32) -> Self {
        Self { start, changes: Vec::new(), bytes: 0 }
    }

    /// The log index at which the next page begins.
    pub(super) fn next(&self) -> u32 {
        self.start.saturating_add(u32::try_from(self.changes.len()).unwrap_or(u32::MAX))
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns `None` if a row is corrupt or missing.
    pub(super) fn add_page<D: Document>(&mut self, rows: &[(Bytes, Bytes)]) -> Option<()> {
        let (changes, headers) = read_from::<D>(rows, self.next())?;
        for (change, header) in changes.iter().zip(headers) {
            self.bytes += change.chunk.len();
            self.changes.push(SurveyedChange { hash: header.hash, deps: header.deps, bytes: change.chunk.len() });
        }
        Some(())
    }

    pub(super) fn extent(&self, heads: &[ChangeHash]) -> VersionExtent {
        let mut wanted: BTreeSet<&ChangeHash> = heads.iter().collect();
        let mut end = self.start;
        let mut bytes = 0;

        // A log has each change after its ancestors.
        for (index, change) in (self.start..self.next()).zip(&self.changes).rev() {
            if wanted.remove(&change.hash) {
                wanted.extend(&change.deps);
                end = end.max(index + 1);
                bytes += change.bytes;
            }
        }
        VersionExtent { end, bytes, has_all_heads: !heads.iter().any(|head| wanted.contains(head)) }
    }
}
