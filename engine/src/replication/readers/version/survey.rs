//! Finds out how much of a long log a version needs, with only one page of that log in memory.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::documents::{CHANGE_BYTES_MAX, Document};
use crate::identity::ChangeHash;
use crate::replication::store::decode::read_from;
use crate::replication::store::records::StoredChange;

/// A prefix has several changes of any size, because its last ones stay outside its snapshot.
const PREFIX_BYTES: usize = 4 * CHANGE_BYTES_MAX;

/// What the pages so far have shown.
#[derive(Debug)]
pub(super) struct VersionSurvey {
    /// The log index of the first change.
    start: u32,
    changes: Vec<SurveyedChange>,
    /// The size of all changes that were ever added.
    bytes: usize,
    /// The version's heads that are not among those.
    missing_heads: BTreeSet<ChangeHash>,
}

#[derive(Debug)]
struct SurveyedChange {
    hash: ChangeHash,
    deps: Vec<ChangeHash>,
    /// The greatest operation counter of its ancestors.
    builds_on_op: u64,
    bytes: usize,
}

/// The surveyed changes that a version consists of.
pub(super) struct VersionExtent {
    /// The log index after the last of them.
    pub(super) end: u32,
    pub(super) bytes: usize,
    /// The log index of the first change that is a head of the version, or no part of it.
    ancestors_end: u32,
}

/// Leading changes that are all ancestors of the version.
#[derive(Clone, Copy, Debug)]
pub(super) struct SurveyedPrefix {
    /// The log index after the last of them.
    pub(super) end: u32,
    /// The lowest operation counter that a later change builds on, up to the version.
    pub(super) later_op: u64,
}

impl VersionSurvey {
    pub(super) fn new(start: u32, heads: &[ChangeHash]) -> Self {
        Self { start, changes: Vec::new(), bytes: 0, missing_heads: heads.iter().copied().collect() }
    }

    pub(super) fn lacks_heads(&self) -> bool {
        !self.missing_heads.is_empty()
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
        let is_base =
            |(key, value): &&(Bytes, Bytes)| StoredChange::read(key, value).is_some_and(|row| row.order < self.start);
        let base_rows = rows.iter().take_while(is_base).count();

        let (changes, headers) = read_from::<D>(&rows[base_rows..], self.next())?;
        for (change, header) in changes.iter().zip(headers) {
            self.missing_heads.remove(&header.hash);
            self.bytes += change.chunk.len();
            self.changes.push(SurveyedChange {
                hash: header.hash,
                deps: header.deps,
                builds_on_op: header.start_op.saturating_sub(1),
                bytes: change.chunk.len(),
            });
        }
        Some(())
    }

    pub(super) fn extent(&self, heads: &[ChangeHash]) -> VersionExtent {
        let mut wanted: BTreeSet<&ChangeHash> = heads.iter().collect();
        let mut end = self.start;
        let mut ancestors_end = self.next();
        let mut bytes = 0;

        // A log has each change after its ancestors.
        for (index, change) in (self.start..self.next()).zip(&self.changes).rev() {
            let is_part = wanted.remove(&change.hash);
            if is_part {
                wanted.extend(&change.deps);
                end = end.max(index + 1);
                bytes += change.bytes;
            }
            if !is_part || heads.contains(&change.hash) {
                ancestors_end = index;
            }
        }
        VersionExtent { end, bytes, ancestors_end }
    }

    /// The next changes to replace with a snapshot. `None` if too few ancestors lead the log.
    pub(super) fn prefix(&self, extent: &VersionExtent) -> Option<SurveyedPrefix> {
        let mut changes = (self.start..extent.end).zip(&self.changes);
        let mut end = self.start;
        let mut bytes = 0;
        while bytes < PREFIX_BYTES {
            let (index, change) = changes.next().filter(|(index, _)| *index < extent.ancestors_end)?;
            end = index + 1;
            bytes += change.bytes;
        }

        let later_op = changes.map(|(_, change)| change.builds_on_op).min()?;
        Some(SurveyedPrefix { end, later_op })
    }

    /// Drops the changes that a snapshot has replaced.
    pub(super) fn forget_before(&mut self, index: u32) {
        self.changes.drain(..(index - self.start) as usize);
        self.start = index;
    }
}
