//! Serves a leaf that may see a document only from some time on, as the receiver of a share may.
//!
//! Changes show every value that they have written. So for such a leaf, a server acts as if it had trimmed the document
//! at that time: it exports a base snapshot in place of the earlier changes, and accepts only changes that follow the
//! base snapshot.
//!
//! ```text
//! the server's log    1 -- 2 -- 3 --|-- 4 -- 5        the share was created between 3 and 4
//! the leaf's log      [ base snapshot ] 4 -- 5
//! ```
//!
//! The server stores no such base snapshot, and builds it for each leaf that lacks it. If a concurrent change arrives,
//! the base snapshot grows to include it, and the leaf adopts the new one as it does after a trim.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::export::{Export, Holding, window};
use crate::documents::{Cut, Document, Log};
use crate::replication::readers::stored_document::{Scan, ScannedLog, StoredDocument};
use crate::replication::store::base::Base;
use crate::replication::store::decode::{Chunks, StoredLog};
use crate::replication::store::records::{Snapshot, StoredChange};
use crate::time::Wall;

/// In [`Export::next`], the parts of the base snapshot come first, and a change has its log index plus this offset.
const CHANGES_OFFSET: u32 = 256;

/// What a leaf may get of a document that was shared at some time.
#[derive(Debug)]
#[doc(hidden)]
pub enum SharedHistory {
    /// No change has removed anything before the share, so the leaf may get the whole log.
    Whole,
    /// The leaf gets a base snapshot, and the changes after it.
    AfterBase(Box<SharedLog>),
    /// The leaf gets nothing. The document was deleted before the share, or its log cannot be cut.
    Withheld,
}

/// A log, with the cut before which a leaf may see no change.
#[derive(Debug)]
#[doc(hidden)]
pub struct SharedLog {
    document: StoredDocument,
    stored: StoredLog,
    log: Log,
    cut: Cut,
}

impl StoredDocument {
    /// Decides what a leaf may get that must not see what was removed until `shared_at`. It reads the whole log, and
    /// returns `None` if that fails.
    #[doc(hidden)]
    pub fn shared_history<D: Document>(&self, scan: Scan<'_>, shared_at: Wall) -> Option<SharedHistory> {
        let ScannedLog { stored, log, .. } = self.whole_log::<D>(scan)?;
        let last_before_share = stored.headers.iter().rposition(|header| header.wall <= shared_at);

        // A creation removes nothing, and a stored base snapshot holds only what was left after its changes.
        let earlier_changes = last_before_share.map_or(0, |index| log.start() + index + 1);
        if earlier_changes <= 1 {
            return Some(SharedHistory::Whole);
        }

        Some(match log.first_clean_cut(earlier_changes) {
            Some(cut) => SharedHistory::AfterBase(Box::new(SharedLog { document: self.clone(), stored, log, cut })),
            None => SharedHistory::Withheld,
        })
    }
}

impl SharedLog {
    /// Whether the holder lacks a part of the base snapshot, and may therefore replay changes that this log does not
    /// have.
    #[must_use]
    pub fn makes_replay(&self, holding: &Holding) -> bool {
        self.lacking_after_cut(holding).is_none() && !self.log.knows_all(&holding.heads)
    }

    /// What the holder lacks, up to about `bytes_max`. `resume` is the `next` of a partial export. Returns `None` if
    /// the document can have no base snapshot.
    ///
    /// Whatever the holder claims, the result has no change from before the cut.
    #[must_use]
    pub fn export<D: Document>(&self, holding: &Holding, resume: Option<u32>, bytes_max: usize) -> Option<Export> {
        let first = resume.unwrap_or(0);

        // A holder that has all changes before the cut adopts the base snapshot too, so that its own changes follow the
        // cut.
        let has_base = holding.base.changes >= self.cut.changes();
        let lacking = if has_base && resume.is_none() { self.lacking_after_cut(holding) } else { None };

        let mut rows = Vec::new();
        if lacking.is_none() && first < CHANGES_OFFSET {
            let base = catch_unwind(AssertUnwindSafe(|| self.build_base::<D>())).ok()??;
            rows.extend((0..).zip(base.into_parts()));
        }
        for change in self.stored.changes.iter().filter(|change| change.order >= self.cut.changes()) {
            if lacking.as_ref().is_none_or(|lacking| lacking.binary_search(&change.order).is_ok()) {
                rows.push((CHANGES_OFFSET + change.order, change.chunk.clone()));
            }
        }
        Some(window(rows.into_iter().filter(|(position, _)| *position >= first), bytes_max))
    }

    /// Whether each of a leaf's changes descends from the whole cut. Any other could revive a removed value.
    #[must_use]
    pub fn is_followed_by<D: Document>(&self, chunks: &[Bytes]) -> bool {
        let mut headers = chunks.iter().filter_map(|chunk| D::header(chunk).ok());
        let stored_after_cut = self.log.since(&self.cut);

        // A change with an unknown dependency follows one of the other changes, or else fails the check of the gate.
        headers.all(|header| {
            self.log.contains(&header.hash)
                || !self.log.knows_all(&header.deps)
                || stored_after_cut.descend_from_cut(&header.deps)
        })
    }

    /// The log indexes that the holder lacks. `None` if it also lacks a change before the cut.
    fn lacking_after_cut(&self, holding: &Holding) -> Option<Vec<u32>> {
        let lacking = self.log.lacking(&[&holding.heads[..], &holding.earlier].concat())?;
        lacking.iter().all(|index| *index >= self.cut.changes()).then_some(lacking)
    }

    fn build_base<D: Document>(&self) -> Option<Base> {
        let before_cut = |change: &&StoredChange| change.order < self.cut.changes();
        let verified = self.document.record.as_ref()?.verified;
        let chunks = Chunks::new(self.stored.changes.iter().filter(before_cut), verified);

        let mut trial = chunks.build::<D>(&self.document.id, self.stored.base_snapshot()).ok()?;
        if !trial.refused.is_empty() {
            return None;
        }
        let kept = trial.document.compact(&self.cut)?;
        Base::for_leaf(Snapshot { cut: self.cut.clone(), kept }, self.log.genesis())
    }
}
