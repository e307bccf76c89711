//! Reads a stored document as an Automerge file, and decides whether the file gets the history.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::stored_document::{Scan, StoredDocument};
use crate::documents::AutomergeDocument;
use crate::replication::store::records::changes_between;
use crate::time::Wall;

/// Limits the stored size of the history in a file.
const HISTORY_BYTES_MAX: usize = 16 << 20;
/// Limits the work of writing a file and of opening it, because a few bytes can encode thousands of operations.
const HISTORY_OPS_MAX: u64 = 500_000;

/// A document in the format that the Automerge library loads.
#[derive(Debug)]
#[doc(hidden)]
#[non_exhaustive]
pub struct AutomergeFile {
    pub bytes: Vec<u8>,
    /// `None` if the file has the history. Otherwise it has the value as one change.
    pub omission: Option<HistoryOmission>,
}

/// Why a file lacks the document's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum HistoryOmission {
    Trimmed,
    TooLong,
    /// It could show what was removed before the document was shared with the reader.
    Withheld,
    /// A change outside quarantine has an invalid operation, as an earlier release has allowed.
    Invalid,
}

impl StoredDocument {
    /// Writes the file for a reader that must not see what was removed until `shared_at`. Returns `None` if the log
    /// cannot be read.
    #[doc(hidden)]
    pub fn automerge_file(&self, scan: Scan<'_>, shared_at: Option<Wall>) -> Option<AutomergeFile> {
        let write = || match self.file_with_history(scan, shared_at)? {
            Ok(bytes) => Some(AutomergeFile { bytes, omission: None }),
            Err(omission) => {
                let bytes = self.content::<AutomergeDocument>(scan)?.file_without_history();
                Some(AutomergeFile { bytes, omission: Some(omission) })
            }
        };
        catch_unwind(AssertUnwindSafe(write)).ok()?
    }

    fn file_with_history(&self, scan: Scan<'_>, shared_at: Option<Wall>) -> Option<Result<Vec<u8>, HistoryOmission>> {
        if self.record.as_ref()?.base.changes > 0 {
            return Some(Err(HistoryOmission::Trimmed));
        }

        let rows = scan(&changes_between(&self.key, 0, self.changes(), HISTORY_BYTES_MAX))?;
        if rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() >= HISTORY_BYTES_MAX {
            return Some(Err(HistoryOmission::TooLong));
        }
        let scanned = self.whole_log::<AutomergeDocument>(&|_| Some(rows.clone()))?;
        let stored = &scanned.stored;
        // Storage can show a trim before the index does.
        if stored.base.is_some() {
            return Some(Err(HistoryOmission::Trimmed));
        }

        // The first change may precede the share, because a creation removes nothing.
        if shared_at.is_some_and(|shared_at| stored.headers.iter().skip(1).any(|header| header.wall <= shared_at)) {
            return Some(Err(HistoryOmission::Withheld));
        }

        let changes = scanned.applied();
        if changes.iter().map(|change| change.header.ops).sum::<u64>() > HISTORY_OPS_MAX {
            return Some(Err(HistoryOmission::TooLong));
        }
        Some(AutomergeDocument::file_with_history(&self.id, &changes).ok_or(HistoryOmission::Invalid))
    }
}
