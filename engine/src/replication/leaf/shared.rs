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

use super::check::Rejection;
use super::export::{Export, Holding, window};
use crate::documents::{Cut, Document, Log};
use crate::replication::readers::stored_document::{Scan, StoredDocument};
use crate::replication::store::base::Base;
use crate::replication::store::decode::Chunks;
use crate::replication::store::outline::Outline;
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
    log: Log,
    cut: Cut,
}

impl StoredDocument {
    /// Decides what a leaf may get that must not see what was removed until `shared_at`. It reads the whole log, and
    /// returns `None` if that fails.
    #[doc(hidden)]
    pub fn shared_history<D: Document>(&self, scan: Scan<'_>, shared_at: Wall) -> Option<SharedHistory> {
        self.with_outline::<D, _>(scan, |whole| Some(self.shared_part(whole, shared_at)))
    }

    fn shared_part(&self, Outline { changes, log, .. }: &Outline, shared_at: Wall) -> SharedHistory {
        let last_before_share = changes.iter().rposition(|change| change.header.wall <= shared_at);

        // A creation removes nothing, and a stored base snapshot holds only what was left after its changes.
        let earlier_changes = last_before_share.map_or(0, |index| log.start() + index + 1);
        if earlier_changes <= 1 {
            return SharedHistory::Whole;
        }

        let Some(cut) = log.first_clean_cut(earlier_changes) else { return SharedHistory::Withheld };
        SharedHistory::AfterBase(Box::new(SharedLog { document: self.clone(), log: log.clone(), cut }))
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
    ///
    /// # Errors
    /// [`Rejection::Outdated`] if the rows have changed, or cannot be read.
    pub fn export<D: Document>(
        &self,
        scan: Scan<'_>,
        holding: &Holding,
        resume: Option<u32>,
        bytes_max: usize,
    ) -> Result<Option<Export>, Rejection> {
        let first = resume.unwrap_or(0);

        // A holder that has all changes before the cut adopts the base snapshot too, so that its own changes follow the
        // cut.
        let has_base = holding.base.changes >= self.cut.changes();
        let lacking = if has_base && resume.is_none() { self.lacking_after_cut(holding) } else { None };

        let mut parts = Vec::new();
        if lacking.is_none() && first < CHANGES_OFFSET {
            let (base, before_cut) = self.read::<D, _>(scan, |whole| self.before_cut::<D>(scan, whole))?;
            let build = || self.build_base::<D>(base.as_ref(), &before_cut);
            let Ok(Some(base)) = catch_unwind(AssertUnwindSafe(build)) else { return Ok(None) };
            parts = base.into_parts();
        }
        let mut export = window((0..).zip(parts).filter(|(position, _)| *position >= first), bytes_max);
        if export.next.is_some() {
            return Ok(Some(export));
        }

        let first_change = self.cut.changes().max(first.saturating_sub(CHANGES_OFFSET));
        let wanted = lacking.unwrap_or_else(|| (first_change..self.document.changes()).collect());
        let changes = match bytes_max.checked_sub(export.changes.iter().map(Bytes::len).sum()) {
            Some(room) => {
                self.read::<D, _>(scan, |whole| self.document.export_outlined::<D>(scan, whole, &wanted, room))?
            }
            None => Export { next: wanted.first().copied(), ..Export::default() },
        };
        export.changes.extend(changes.changes);
        Ok(Some(Export { next: changes.next.map(|order| CHANGES_OFFSET + order), ..export }))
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

    /// Reads the log again. The cut names changes by their indexes, so all must still be in their rows.
    fn read<D: Document, T>(&self, scan: Scan<'_>, read: impl FnOnce(&Outline) -> Option<T>) -> Result<T, Rejection> {
        let is_same = |log: &Log| {
            let mut indexes = self.log.start()..self.log.len();
            log.start() == self.log.start() && indexes.all(|index| log.hash(index) == self.log.hash(index))
        };
        let result =
            self.document.with_outline::<D, T>(scan, |whole| if is_same(&whole.log) { read(whole) } else { None });
        result.ok_or(Rejection::Outdated)
    }

    /// The stored base snapshot, and the changes from there to the cut.
    fn before_cut<D: Document>(
        &self,
        scan: Scan<'_>,
        whole: &Outline,
    ) -> Option<(Option<Snapshot>, Vec<StoredChange>)> {
        let mut changes: Vec<StoredChange> = Vec::new();
        let mut next = whole.start();
        while next < self.cut.changes() {
            changes.extend(self.document.outlined_page::<D>(scan, whole, next, self.cut.changes())?);
            next = changes.last()?.order + 1;
        }
        Some((whole.base_snapshot().cloned(), changes))
    }

    fn build_base<D: Document>(&self, base: Option<&Snapshot>, before_cut: &[StoredChange]) -> Option<Base> {
        let chunks = Chunks::new(before_cut.iter(), self.document.record.as_ref()?.verified);
        let mut trial = chunks.build::<D>(&self.document.id, base).ok()?;
        if !trial.refused.is_empty() {
            return None;
        }
        let kept = trial.document.compact(&self.cut)?;
        Base::for_leaf(Snapshot { cut: self.cut.clone(), kept }, self.log.genesis())
    }
}
