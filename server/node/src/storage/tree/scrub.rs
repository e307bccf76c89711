//! Incrementally verifies an open data file, bypassing redb's cache.
//!
//! It walks the leaf pages of each *section*, or redb table, in key order. Every page has a checksum. In the layout
//! `Checked`, so has each key and each value, which narrows the damage down to single rows.

use bytes::Bytes;
use knot_engine::storage::Table;
use redb::StorageBackend;

use super::checksum::{Mismatch, Section};
use super::pages::{Leaf, Pages};
use super::tables::Layout;
use crate::storage::error::StorageError;

const STEP_BYTES: usize = 256 << 10;

/// How far a scrub has got. It is a key and not a page, because commits move pages between two steps.
#[derive(Debug)]
pub(super) struct ScrubPass {
    section: Section,
    /// The last key of `section` that is done.
    after: Option<Bytes>,
}

impl Default for ScrubPass {
    fn default() -> Self {
        Self { section: Section::ALL[0], after: None }
    }
}

/// The result of one step.
#[derive(Debug)]
pub(super) enum Progress {
    More,
    /// The values of these records are damaged. The pass continues once they are repaired.
    Damaged(Table, Vec<Bytes>),
    Done,
}

impl ScrubPass {
    /// Verifies the next leaves. No commit may run meanwhile. Returns [`StorageError::Corrupt`] if the damaged keys are
    /// unknown.
    pub(super) fn step(&mut self, file: &dyn StorageBackend, layout: Layout) -> Result<Progress, StorageError> {
        let pages = Pages::new(file)?;
        let commit = pages.commits()?.first().copied().ok_or_else(broken)?;
        let tables = pages.catalog(commit.user)?.ok_or_else(broken)?;

        let mut bytes = 0;
        loop {
            let tree = tables.get(self.section.name()).copied().unwrap_or_default();
            for leaf in pages.leaves(tree, self.after.clone()) {
                let leaf = leaf?;
                if let Some(damaged) = self.verify(&leaf, layout)? {
                    return Ok(damaged);
                }

                // The first leaf can hold keys that the previous step has done.
                for (key, stored) in leaf.entries {
                    if self.after.as_ref() < Some(&key) {
                        bytes += key.len() + stored.len();
                        self.after = Some(key);
                    }
                }
                if bytes >= STEP_BYTES {
                    return Ok(Progress::More);
                }
            }

            let Some(next) = Section::ALL.into_iter().find(|next| *next > self.section) else {
                return Ok(Progress::Done);
            };
            self.section = next;
            self.after = None;
        }
    }

    /// Returns `None` for an intact leaf, and [`Progress::Damaged`] if only values of rows are damaged.
    fn verify(&self, leaf: &Leaf, layout: Layout) -> Result<Option<Progress>, StorageError> {
        let mut damaged_keys = Vec::new();
        if layout == Layout::Checked {
            for (key, stored) in &leaf.entries {
                match self.section.verify(key, stored) {
                    Ok(_) => {}
                    Err(Mismatch::Value) => damaged_keys.push(key.clone()),
                    Err(Mismatch::Key) => return Err(broken()),
                }
            }
        }

        match self.section {
            Section::Rows(table) if !damaged_keys.is_empty() => Ok(Some(Progress::Damaged(table, damaged_keys))),
            _ if damaged_keys.is_empty() && leaf.is_intact => Ok(None),
            Section::Rows(_) | Section::State | Section::Spare => Err(broken()),
        }
    }
}

fn broken() -> StorageError {
    StorageError::Corrupt("the scrub found a page that does not verify".to_owned())
}
