//! Lets a client's next edit continue the branch of its last one.
//!
//! Reconstructing a branch takes time in proportion to its length. A long series of edits would thus take quadratic
//! time, so the driver may keep the branch, and needs only the changes that the log has gained since.

use std::sync::Arc;

use super::survey::{LogRows, SummarisedChange};
use super::{BasedEdit, Rebase, Rebased};
use crate::documents::{Branch, Edit};
use crate::identity::ChangeHash;
use crate::replication::store::base::Rank;

/// A branch with all that [`rebase`](crate::transfer::StoredDocument::rebase) would otherwise read from the log again.
#[derive(Debug)]
#[doc(hidden)]
pub struct Continuation {
    branch: Arc<Branch>,
    trunk: Vec<ChangeHash>,
    read_until: LogEnd,
}

/// The last change that a job has read. A log that has it at this position has only grown since.
#[derive(Clone, Debug)]
pub(super) struct LogEnd {
    base: Rank,
    position: u32,
    hash: ChangeHash,
}

impl Continuation {
    /// The number of the client's edits in the branch.
    #[must_use]
    pub fn edits(&self) -> usize {
        self.branch.len()
    }

    /// Estimates the memory that it holds, in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.branch.weight()
    }

    /// Makes the client's next edit. Returns `None` if the branch must be reconstructed.
    pub(super) fn continue_with(self, rows: LogRows<'_>, edit: &BasedEdit) -> Option<Rebase> {
        let Self { branch, trunk, read_until } = self;

        // A delete depends on all writes that the client has not seen, and not only on the latest.
        if edit.edit == Edit::Delete || rows.document.record.as_ref()?.base != read_until.base {
            return None;
        }

        let changes = rows.summarise(read_until.position..rows.document.changes()).ok()?;
        let (known, newer) = changes.split_first()?;
        if known.summary.header.hash != read_until.hash {
            return None;
        }

        // Only the log from before the branch shows what a second attempt has duplicated.
        let newer: Vec<_> = newer.iter().map(|change| &change.summary).collect();
        let mut version = Arc::into_inner(branch)?.into_version();
        if version.may_lack_duplicates(&newer) {
            return None;
        }

        version.forget_history()?;
        version.handle_unseen(&newer);
        Some(Rebase { trunk, outcome: edit.apply_to(version, false), read_until: LogEnd::new(rows, changes.last()?) })
    }
}

impl Rebase {
    /// The client's new version. Use it only if the engine has written the edit.
    #[must_use]
    pub fn continuation(&self) -> Option<Continuation> {
        let Ok(Rebased::Branch(branch, _)) = &self.outcome else { return None };
        Some(Continuation {
            branch: Arc::clone(branch),
            trunk: self.trunk.clone(),
            read_until: self.read_until.clone()?,
        })
    }
}

impl LogEnd {
    pub(super) fn new(rows: LogRows<'_>, last: &SummarisedChange) -> Option<Self> {
        Some(Self { base: rows.document.record.as_ref()?.base, position: last.order, hash: last.summary.header.hash })
    }
}
