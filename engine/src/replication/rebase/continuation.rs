//! Lets a client's next edit continue the branch of its last one.
//!
//! Reconstructing a branch takes time in proportion to its length. A long series of edits would thus take quadratic
//! time, so the driver may keep the branch, and needs only the changes that the log has gained since.

use std::sync::Arc;

use bytes::Bytes;

use super::{BasedEdit, Rebase, Rebased};
use crate::api::VERSION_BYTES_MAX;
use crate::documents::{Branch, Edit};
use crate::identity::ChangeHash;
use crate::replication::readers::stored_document::{Scan, ScannedLog, StoredDocument};
use crate::replication::store::base::Rank;

/// A branch with all that [`StoredDocument::rebase`] would otherwise read from the log again.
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
    chunk: Bytes,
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

impl StoredDocument {
    /// Makes an edit on a kept branch. Returns `None` if the branch must be reconstructed.
    pub(super) fn continue_branch(&self, scan: Scan<'_>, kept: Continuation, edit: &BasedEdit) -> Option<Rebase> {
        let Continuation { branch, trunk, read_until } = kept;

        // A delete depends on all writes that the client has not seen, and not only on the latest.
        if edit.edit == Edit::Delete || self.record.as_ref()?.base != read_until.base {
            return None;
        }

        let (changes, next) = self.page(scan, read_until.position, VERSION_BYTES_MAX)?;
        let (known, newer) = changes.split_first()?;
        if *known != read_until.chunk || next.is_some() {
            return None;
        }

        let version = Arc::into_inner(branch)?.into_version(newer.to_vec());
        let read_until = LogEnd { position: self.changes() - 1, chunk: changes.last()?.clone(), ..read_until };
        Some(Rebase { trunk, outcome: edit.apply_to(version, false), read_until: Some(read_until) })
    }

    /// `None` if a snapshot covers the whole log.
    pub(super) fn end_of(&self, scanned: &ScannedLog) -> Option<LogEnd> {
        let last = scanned.stored.changes.last()?;
        Some(LogEnd { base: self.record.as_ref()?.base, position: last.order, chunk: last.chunk.clone() })
    }
}
