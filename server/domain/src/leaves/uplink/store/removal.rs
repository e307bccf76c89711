//! Removes the cluster's documents from the leaf, and erases them from its files. A document's unsent edits are listed
//! as refused in the same batch.
//!
//! | Term | Meaning |
//! |---|---|
//! | unsent | of a change: the cluster has not confirmed it |
//! | forget | to drop a document without a tombstone, so that no delete reaches the cluster |
//! | discard | to list a document's edits as a refused change, and forget it |
//! | erase | to remove the bytes of forgotten documents from the data files |
//! | fetched | of a collection: all its documents have arrived, so the leaf answers requests for it |
//! | held | of a collection: it may contain documents of the cluster |
//! | replaced | of a document: it was discarded, and the cluster's version has yet to arrive |
//! | last push | the latest change that the cluster has confirmed; a cluster that lacks it was restored |
//! | in doubt | of the leaf: the cluster may have been restored from a backup, and have lost confirmed edits |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use knot_engine::documents::{Actor, AutomergeDocument, DocumentId};
use knot_engine::knob;
use knot_engine::transfer::{Discard, Scan, StoredDocument, Transfer};
use knot_engine::{EditError, NodeId, Summary};
use knot_node::handle::Stopped;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::edits::{Discarded, Preserve};
use super::kept;
use super::monitor::Monitor;
use super::refused::{self, RefusedList};
use super::rows::Rows;
use super::saved::{Saved, SavedState};
use crate::accounts::{AccountError, Coverage, OWN_COLLECTIONS};
use crate::defects::planted;
use crate::leaves::selection::Selection;
use crate::leaves::status::{Problem, RefusedEdit};
use crate::leaves::uplink::reason::Reason;
use crate::leaves::wire::BATCH_MAX;
use crate::marks::sometimes;

/// The key of a row that exists while the files may still hold removed rows.
pub(super) const ERASE: &[u8] = b"leaf/erase";
const ERASE_PAUSE: Duration = Duration::from_secs(5);
/// Replaced documents are pulled first, so only failing pulls let them exceed one batch.
const REPLACED_MAX: usize = 8 * BATCH_MAX;

/// Removes documents when the leaf loses the right to them, or when the cluster's version replaces them.
pub(crate) struct Removal {
    rows: Rows,
    state: Arc<SavedState>,
    monitor: Arc<Monitor>,
    refused: Arc<RefusedList>,
    has_removed: Notify,
    /// Rises before and after each removal, so that an erasure notices one that has overlapped it.
    removals: AtomicU64,
}

impl Removal {
    pub(super) fn new(
        rows: &Rows,
        state: &Arc<SavedState>,
        monitor: &Arc<Monitor>,
        refused: &Arc<RefusedList>,
    ) -> Self {
        Self {
            rows: rows.clone(),
            state: state.clone(),
            monitor: monitor.clone(),
            refused: refused.clone(),
            has_removed: Notify::new(),
            removals: AtomicU64::new(0),
        }
    }

    /// Wakes [`Removal::erase_removed`] for rows that an earlier run has removed.
    pub(super) fn resume_erasing(&self) {
        self.has_removed.notify_one();
    }

    /// Removes the cluster's documents outside `kept`, and lists their unsent changes as refused for `reason`. Without
    /// a reason, the documents with unsent changes stay.
    pub(crate) async fn keep_only(&self, kept: Selection, reason: Option<&Reason>) -> Result<(), AccountError> {
        let held = self.state.get().held;
        if held == kept {
            return Ok(());
        }

        // The collections count as unfetched first, so that no request takes a removed document for an absent one.
        self.state
            .save(|saved| {
                saved.fetched = saved.fetched.as_ref().map(|fetched| fetched.intersection(&kept));
                if kept.patterns().is_empty() {
                    saved.last_push = None;
                }
            })
            .await?;
        self.end_replacement(|id| !kept.contains(id)).await?;

        let is_lost = |id: &DocumentId| held.contains(id) && !kept.contains(id);
        let lost = self.find_documents(&is_lost).await?;
        self.remove(lost, reason).await?;

        if let Some(reason) = reason {
            self.refused.refuse_unplaced(|id| is_lost(id).then_some(reason)).await?;

            // A write that was admitted before the removal can be stored after it. If the leaf has lost everything,
            // no sync finds that write, so the configured collections stay held, and the next call lists it.
            let still_held = if kept.patterns().is_empty() { held.intersection(self.state.configured()) } else { kept };
            self.state.save(|saved| saved.held = still_held).await?;
        }
        Ok(self.monitor.count_waiting().await?)
    }

    /// Removes the cluster's documents outside `readable`. A collection that gains documents counts as unfetched again.
    /// Returns whether anything has changed. The next session completes an interrupted call.
    pub(crate) async fn restrict(&self, readable: &Coverage) -> Result<bool, AccountError> {
        let Saved { held, readable: old, .. } = self.state.get();
        let old = old.unwrap_or_else(Coverage::all);
        if old == *readable {
            return Ok(false);
        }

        let has = |coverage: &Coverage, id: &DocumentId| coverage.contains(id.collection(), id.key());
        let is_lost = |id: &DocumentId| held.contains(id) && has(&old, id) && !has(readable, id);
        self.end_replacement(is_lost).await?;
        let lost = self.find_documents(&is_lost).await?;
        planted!(grants, LostDocumentsKept, let lost = Vec::new());
        self.remove(lost, Some(&Reason::NotGranted)).await?;
        sometimes!("rights narrowed");
        self.refused.refuse_unplaced(|id| is_lost(id).then_some(&Reason::NotGranted)).await?;

        self.state
            .save(|saved| {
                saved.fetched = saved.fetched.as_ref().map(|fetched| fetched.without_gains(&old, readable));
                saved.readable = if readable.is_all() { None } else { Some(readable.clone()) };
            })
            .await?;
        self.monitor.count_waiting().await?;
        Ok(true)
    }

    /// Removes documents, and has them erased from the files. Those with unsent changes are discarded for `reason`, and
    /// stay if there is none. While the leaf is in doubt, its confirmed edits count as unsent.
    pub(crate) async fn remove(&self, ids: Vec<DocumentId>, reason: Option<&Reason>) -> Result<(), AccountError> {
        let mut has_removed = false;
        for batch in ids.chunks(knob!("leaf_batch", BATCH_MAX)) {
            let mut batch = self.rows.stored(batch.to_vec()).await?;
            let last_copies = self.possible_last_copies(&batch).await?;
            let is_clean = |stored: &StoredDocument| stored.unsent.is_none() && !last_copies.contains(&stored.id);
            batch.retain(|stored| reason.is_some() || is_clean(stored));
            if !batch.is_empty() && !has_removed {
                has_removed = true;
                self.mark_for_erasing().await?;
            }

            // A clean document has no edits to list, unless one arrives meanwhile. Forgetting it then fails.
            let (clean, edited): (Vec<_>, Vec<_>) = batch.into_iter().partition(is_clean);
            sometimes!("documents forgotten", !clean.is_empty());
            let forgotten = try_join_all(clean.iter().map(|stored| self.forget(stored))).await?;
            let rest = clean.into_iter().zip(forgotten).filter(|(_, is_done)| !is_done).map(|(stored, _)| stored);
            for stored in rest.chain(edited).collect::<Vec<_>>() {
                let preserve = Preserve::whole_if(last_copies.contains(&stored.id));
                self.discard(&stored.id, reason.ok_or(EditError::Busy)?, preserve).await?;
            }
        }

        if has_removed {
            self.mark_for_erasing().await?;
            self.has_removed.notify_one();
        }
        Ok(())
    }

    /// Lists a document's edits as refused, and forgets the document. Returns the entry, if there was one to add.
    pub(crate) async fn discard(
        &self,
        id: &DocumentId,
        reason: &Reason,
        preserve: Preserve,
    ) -> Result<Option<RefusedEdit>, AccountError> {
        // A document without edits needs no entry, unless one arrives meanwhile. Forgetting it then fails.
        let stored = self.rows.handle().stored(id.clone()).await?;
        if !preserve.has_any(&stored) && self.forget(&stored).await? {
            return Ok(None);
        }

        sometimes!("edits listed");
        let blank = self.refused.blank_entry(id).await?;
        let number = blank.number;
        let node = self.rows.handle().node_id().await?;
        let reason = reason.clone();
        let Saved { user, signed_out, .. } = self.state.get();

        // If the user is activated again, the leaf resends the changes themselves.
        let may_resend = preserve == Preserve::UnsentEdits && signed_out == Some(Problem::UserInactive);
        let discard = Discard::new(move |stored, scan| {
            let document = Discarded { stored, scan, node };
            let entries = document.entries(blank.clone(), &reason, preserve);
            let changes =
                if may_resend && !entries.is_empty() { kept::row(number, user.clone(), document) } else { None };
            changes.into_iter().chain(entries.iter().map(refused::row)).collect()
        });
        let entry = self.refused.add(id, number, Transfer::Discard(discard)).await?;

        // The leaf cannot resend this change, so its absence must not count as a new restore.
        if preserve == Preserve::WholeValue {
            self.state.save(|saved| drop(saved.last_push.take_if(|push| push.id == *id))).await?;
        }
        Ok(entry)
    }

    /// Discards a document that the cluster may hold. It counts as unfetched until [`Removal::end_replacement`].
    pub(crate) async fn discard_for_cluster(
        &self,
        id: &DocumentId,
        reason: &Reason,
        preserve: Preserve,
    ) -> Result<(), AccountError> {
        if self.state.inspect(|saved| saved.replaced.len() < REPLACED_MAX) {
            self.state.save(|saved| saved.replaced.extend([id.clone()])).await?;
        }
        self.discard(id, reason, preserve).await.map(drop)
    }

    /// Ends the wait for the cluster's version of these discarded documents, and wakes the requests that need them.
    pub(crate) async fn end_replacement(&self, is_pulled: impl Fn(&DocumentId) -> bool) -> Result<(), AccountError> {
        if self.state.inspect(|saved| saved.replaced.iter().any(&is_pulled)) {
            self.state.save(|saved| saved.replaced.retain(|id| !is_pulled(id))).await?;
            self.monitor.note_verdict();
        }
        Ok(())
    }

    /// Erases removed rows from the files after each removal, until the node stops.
    pub(crate) async fn erase_removed(&self) -> Result<(), Stopped> {
        loop {
            self.has_removed.notified().await;
            let removals = self.removals.load(Ordering::Relaxed);
            match self.rows.handle().with_storage(|storage| storage.erase_removed()).await? {
                // More rows were removed meanwhile, so the mark stays for the next pass.
                Ok(()) if removals != self.removals.load(Ordering::Relaxed) => {}
                Ok(()) => drop(self.rows.write(ERASE.into(), None).await),
                Err(error) => tracing::warn!(%error, "cannot erase removed data; the next start retries"),
            }
            sleep(ERASE_PAUSE).await;
        }
    }

    async fn find_documents(
        &self,
        is_wanted: &(dyn Fn(&DocumentId) -> bool + Sync),
    ) -> Result<Vec<DocumentId>, Stopped> {
        let mut found = Vec::new();
        let visit = |summary: Summary| {
            if is_wanted(&summary.id) {
                found.push(summary.id);
            }
        };
        self.rows.for_each_document(visit).await?;
        Ok(found)
    }

    /// The documents that this leaf may have edited, if the cluster may have lost those edits.
    async fn possible_last_copies(&self, batch: &[StoredDocument]) -> Result<BTreeSet<DocumentId>, Stopped> {
        if !self.state.inspect(|saved| saved.is_in_doubt) {
            return Ok(BTreeSet::new());
        }

        let batch = batch.to_vec();
        let node = self.rows.handle().node_id().await?;
        let find = move |scan: Scan<'_>| {
            batch.into_iter().filter(|stored| may_have_edits_of(scan, stored, node)).map(|stored| stored.id).collect()
        };
        self.rows.handle().with_scan(find).await
    }

    /// Marks durably that the files need erasing, so that the next start does it after a crash.
    async fn mark_for_erasing(&self) -> Result<(), AccountError> {
        self.removals.fetch_add(1, Ordering::Relaxed);
        self.rows.write(ERASE.into(), Some(Value::Null)).await
    }

    /// Removes a document without a tombstone, unless it has changed since it was read. Returns whether it is gone.
    async fn forget(&self, stored: &StoredDocument) -> Result<bool, Stopped> {
        self.rows.handle().transfer(stored.id.clone(), Transfer::Forget(stored.etag())).await
    }
}

/// Whether the document's log may have a change that this leaf has written.
fn may_have_edits_of(scan: Scan<'_>, stored: &StoredDocument, leaf: NodeId) -> bool {
    let Some(mut held) = stored.holding::<AutomergeDocument>(scan, leaf) else {
        // An unreadable log may hide the last copy of an edit, unless it is that of a read-only system record.
        return !stored.id.collection().starts_with(OWN_COLLECTIONS);
    };
    // If the leaf has edited the document, its own actor is the last in the list.
    held.actors.pop().is_some_and(|latest| Actor(latest).is_of_leaf(leaf, &stored.id))
}

#[cfg(test)]
mod tests {
    use knot_engine::documents::Scope;
    use serde_json::json;

    use super::*;
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn a_failed_scan_is_not_taken_for_a_document_without_edits() {
        let fixture = Fixture::start();
        let handle = fixture.records().handle();
        fixture.records().create("notes", "a", json!({"n": 1})).await.unwrap();
        let stored = handle.stored(DocumentId::new(Scope::Global, "notes", "a").unwrap()).await.unwrap();
        let leaf = NodeId::of_public(&[1; 32]);

        assert!(may_have_edits_of(&|_| None, &stored, leaf));
        assert!(!handle.with_scan(move |scan| may_have_edits_of(scan, &stored, leaf)).await.unwrap());
    }
}
