//! Validates a leaf's changes before a server stores them, because a server does not trust a leaf.
//!
//! The changes must pass the gate, and then a trial on a copy of the document. The check starts at the latest snapshot,
//! and reads the whole log only if that fails. It reads a [long log](crate::replication::readers::long_logs) in pages,
//! unless a change may be invalid.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use serde_json::Value;

use crate::documents::{
    CHANGE_DEPS_MAX, CHANGE_OPS_MAX, ChangeHeader, Document, Editor, JSON_NODES_MAX, Judgement, Log, Malformed,
    NotApplied, Page, Quarantine, judge,
};
use crate::identity::{ChangeHash, NodeId};
use crate::replication::readers::long_logs::LongLog;
use crate::replication::readers::stored_document::{Scan, ScannedLog, StoredDocument};
use crate::replication::store::base::{Base, Fit};
use crate::replication::store::decode::Chunks;
use crate::replication::store::records::Snapshot;

/// The next edit must be able to depend on all heads, so this stays well below the limit on dependencies.
const HEADS_MAX: usize = CHANGE_DEPS_MAX * 3 / 4;
/// Allows for the merge of two full documents.
const NODES_MAX: usize = 2 * JSON_NODES_MAX;
/// The most changes that one call checks.
const CHECKED_MAX: usize = 512;

/// Why a leaf's changes are not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The changes do not follow from the retained history, or that history could not be read.
    #[error("the stored history has changed")]
    Outdated,
    /// A change depends on a change that is neither stored nor earlier in the batch.
    #[error("a change depends on an unknown change")]
    Gap,
    /// A change's actor is not this leaf's, or its editor is not the leaf's user.
    #[error("a change names another author")]
    Author,
    /// The document would have too many heads, or too many fields and elements.
    #[error("the document would have more than {HEADS_MAX} concurrent versions or {NODES_MAX} fields and elements")]
    Limit,
    /// A change cannot be decoded.
    #[error("malformed change: {0}")]
    Malformed(#[from] Malformed),
    /// A change would be quarantined if it were stored.
    #[error("invalid change: {0}")]
    Invalid(#[from] Quarantine),
}

/// The result of a check that has accepted a leaf's leading changes.
#[derive(Debug)]
#[doc(hidden)]
#[non_exhaustive]
pub struct Checked {
    /// How many it has checked.
    pub count: usize,
    /// The value before them, if the log is long. [`StoredDocument::intact_value`] would then read all of it.
    pub before: Option<Value>,
    pub after: Value,
}

impl StoredDocument {
    /// Runs the gate and a trial without storing anything. Returns how many leading changes it has checked.
    ///
    /// `scan` reads the storage. `author` is the leaf's id, and the user as whom it syncs.
    pub fn check<D: Document>(
        &self,
        scan: Scan<'_>,
        chunks: &[Bytes],
        author: (NodeId, Option<&Editor>),
    ) -> Result<usize, Rejection> {
        self.checked_value::<D>(scan, chunks, author).map(|checked| checked.count)
    }

    /// Like [`StoredDocument::check`], and also returns the value after the checked changes.
    #[doc(hidden)]
    pub fn checked_value<D: Document>(
        &self,
        scan: Scan<'_>,
        chunks: &[Bytes],
        (node, user): (NodeId, Option<&Editor>),
    ) -> Result<Checked, Rejection> {
        let changes = self.leading_changes::<D>(chunks, node, user)?;

        for scanned in self.short_logs::<D>(scan) {
            let is_whole = scanned.snapshot.is_none();
            let verdict = self.check_at_once::<D>(scan, scanned, &changes);

            // The changes may need history from before the snapshot, so only the whole log can reject them.
            if verdict.is_ok() || is_whole {
                return verdict;
            }
        }

        let in_pages = || self.with_long_log::<D, _>(scan, |log| self.check_in_pages::<D>(scan, log, &changes));
        if let Ok(Some(verdict)) = catch_unwind(AssertUnwindSafe(in_pages)) {
            return verdict;
        }

        // A change may be invalid, and only a trial with all changes in memory can tell which.
        let whole = self.whole_log::<D>(scan).ok_or(Rejection::Outdated)?;
        self.check_at_once::<D>(scan, whole, &changes)
    }

    /// Runs [`Self::check_against_log`], and takes a panic for an invalid change.
    fn check_at_once<D: Document>(
        &self,
        scan: Scan<'_>,
        scanned: ScannedLog,
        changes: &[(Bytes, ChangeHeader)],
    ) -> Result<Checked, Rejection> {
        let check = || self.check_against_log::<D>(scan, scanned, changes);
        let after = catch_unwind(AssertUnwindSafe(check)).unwrap_or(Err(Quarantine::Panic.into()))?;
        Ok(Checked { count: changes.len(), before: None, after })
    }

    /// Like [`Self::check_against_log`] for a long log. Returns `None` if only a trial of the whole log can decide.
    fn check_in_pages<D: Document>(
        &self,
        scan: Scan<'_>,
        log: &mut LongLog,
        changes: &[(Bytes, ChangeHeader)],
    ) -> Option<Result<Checked, Rejection>> {
        let mut admitted = Vec::new();
        if let Err(why) = pass_gate(log.outline.log.clone(), None, log.outline.base.as_ref(), changes, &mut admitted) {
            return Some(Err(why));
        }

        let parents: BTreeSet<ChangeHash> = changes.iter().flat_map(|(_, header)| &header.deps).copied().collect();
        let try_changes = |mut document: D| -> Result<_, NotApplied> {
            let before = document.value();
            let page = Page { changes: &admitted, awaited: &BTreeSet::new(), is_last: true };
            Ok((before, document.apply_page(page)?.value()))
        };
        let (before, after) = self.with_long_content(scan, log, &parents, try_changes)?;

        if count_nodes(&after) > NODES_MAX.max(count_nodes(&before)) {
            return Some(Err(Rejection::Limit));
        }
        Some(Ok(Checked { count: changes.len(), before: Some(before), after }))
    }

    /// Decodes as many changes as one check takes. A leaf may write only with its own actors, and name only its user.
    fn leading_changes<D: Document>(
        &self,
        chunks: &[Bytes],
        leaf: NodeId,
        user: Option<&Editor>,
    ) -> Result<Vec<(Bytes, ChangeHeader)>, Rejection> {
        let mut changes = Vec::new();
        let mut ops = 0_u64;
        for chunk in chunks.iter().take(CHECKED_MAX) {
            let header = D::header(chunk)?;
            let has_own_actor = header.actor.is_of_leaf(leaf, &self.id);
            if !has_own_actor || D::editor(chunk).is_some_and(|editor| Some(&editor) != user) {
                return Err(Rejection::Author);
            }

            ops = ops.saturating_add(header.ops);
            changes.push((chunk.clone(), header));
            if ops >= CHANGE_OPS_MAX {
                break;
            }
        }
        Ok(changes)
    }

    /// Runs the gate and the trial on a log that was read from storage, and returns the value after the new changes.
    fn check_against_log<D: Document>(
        &self,
        scan: Scan<'_>,
        scanned: ScannedLog,
        changes: &[(Bytes, ChangeHeader)],
    ) -> Result<Value, Rejection> {
        let ScannedLog { snapshot, stored, log } = scanned;

        // The trial's `candidates` are the stored changes that are not verified yet, and then the leaf's.
        let unquarantined: Vec<_> =
            stored.changes.iter().filter(|change| log.quarantined(change.order as usize).is_none()).collect();
        let verified = self.record.as_ref().map_or(0, |record| record.verified);
        let mut chunks = Chunks::new(unquarantined.iter().copied(), verified);
        pass_gate(log, snapshot.as_ref(), stored.base.as_ref(), changes, &mut chunks.candidates)?;

        // If a trial on a base snapshot fails, `load` tries the changes one by one, possibly with a rebuild for each. A
        // leaf must not cause that much work. So the base snapshot is passed as a snapshot, on which a trial fails as a
        // whole.
        let start = snapshot.as_ref().or(stored.base_snapshot());
        let image = self.image(scan);
        let mut trial = chunks.load::<D>(&self.id, start, None, &image)?;
        for (hash, why) in &trial.refused {
            // A stored change can fail its first trial here too, which is not the leaf's fault.
            if changes.iter().any(|(_, header)| header.hash == *hash) {
                return Err((*why).into());
            }
        }

        // Merges can exceed the limit. Such a document may still change, as long as it does not grow.
        let value = trial.document.value();
        let nodes_after = count_nodes(&value);
        if nodes_after > NODES_MAX {
            let before = Chunks::new(unquarantined.iter().copied(), verified).load::<D>(&self.id, start, None, &image);
            let mut before = before.map_err(|_| Rejection::Limit)?;
            if nodes_after > count_nodes(&before.document.value()) {
                return Err(Rejection::Limit);
            }
        }
        Ok(value)
    }
}

/// Judges a leaf's changes in order, and adds the new ones to `admitted`. `log` begins at `snapshot`, or else at
/// `base`.
///
/// A leaf must not cause a quarantine. So a change is also rejected if it would displace a stored change, one with
/// the same actor and sequence number, into quarantine.
fn pass_gate(
    mut log: Log,
    snapshot: Option<&Snapshot>,
    base: Option<&Base>,
    changes: &[(Bytes, ChangeHeader)],
    admitted: &mut Vec<Bytes>,
) -> Result<(), Rejection> {
    for (chunk, header) in changes {
        let is_late = base.is_some_and(|base| base.fit(&log, header) != Fit::Follows);
        match judge(&log, header) {
            Judgement::Known => {}
            Judgement::Orphan { .. } => return Err(Rejection::Gap),
            // The verdict depends on history from before the start of this log.
            _ if is_late || (snapshot.is_some() && !log.suffices_for(header)) => return Err(Rejection::Outdated),
            Judgement::Quarantine(why) => return Err(why.into()),
            Judgement::Admit if log.displaces(header) => return Err(Quarantine::SequenceGap.into()),
            Judgement::Admit => {
                log.push(header, None);
                admitted.push(chunk.clone());
            }
        }
    }

    if log.heads().len() > HEADS_MAX { Err(Rejection::Limit) } else { Ok(()) }
}

/// Counts a value and all its fields and elements, at any depth.
fn count_nodes(value: &Value) -> usize {
    let fields = value.as_object().into_iter().flat_map(|fields| fields.values());
    let elements = value.as_array().into_iter().flatten();
    1 + fields.chain(elements).map(count_nodes).sum::<usize>()
}
