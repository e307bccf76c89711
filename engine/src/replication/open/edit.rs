//! Turns a local edit into changes of the loaded content. [`append`](super::append) then adds them to the log.
//! The replica calls these methods in order:
//!
//! 1. `answer_to_retry` recognises a request that the document already holds, which skips to the last step.
//! 2. `check_edit` tests the preconditions.
//! 3. `edit` creates the change, and applies it to the content. A delete can take two changes, of which the first names
//!    the editor. If a job has prepared many operations, `edit` only encodes them, because applying them would take
//!    long.
//! 4. `check_own` validates each change before it is appended. `apply_later` then leaves an unapplied one to a job.
//! 5. `answer_when_durable` releases the answer after the fsync.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::Documents;
use super::document::ContentState;
use super::queue::Waiter;
use super::renewal::Renewal;
use crate::api::{BaseVersion, EditBase, EditError, Edited, Etag, EtagMatch, Precondition};
use crate::documents::gate::{Judgement, judge};
use crate::documents::lineage::ReplayRecord;
use crate::documents::{
    Authored, ChangeHeader, Document, Edit, EditRefused, Editor, Horizon, IdempotencyKey, Plan, Signature,
};
use crate::faults::planted;
use crate::identity::ChangeHash;
use crate::replication::store::Store;
use crate::replication::store::batch::Completion;
use crate::replication::store::index::etag;
use crate::replication::store::outbox::{DurableEdit, Effect};
use crate::replication::store::records::{DocKey, DocumentRecord};
use crate::sometimes;
use crate::stats::Stats;
use crate::time::Wall;

/// What a change records besides its operations. It becomes a [`Signature`] once the replica has chosen the actor.
#[derive(Clone, Copy)]
pub(crate) struct Attribution<'a> {
    pub(crate) wall: Wall,
    pub(crate) editor: Option<&'a Editor>,
    pub(crate) key: Option<IdempotencyKey>,
    /// Names the late edit that this one repeats, if it is a replay.
    pub(crate) replays: Option<&'a ReplayRecord>,
    /// What the edit does to the document's deadline.
    pub(crate) renewal: Renewal,
    /// The operations, if a job has computed them in advance.
    pub(crate) plan: Option<&'a Plan>,
    /// The edit overwrites no later writes.
    pub(crate) horizon: Option<&'a Horizon>,
    pub(crate) base: Option<&'a EditBase>,
}

/// The changes of a local edit.
pub(crate) struct LocalEdit {
    /// The answer for the client. It still has the etag from before the changes.
    pub(crate) edited: Edited,
    pub(crate) changes: Vec<Authored>,
    /// Whether the content holds the changes. If not, call [`Documents::apply_later`].
    pub(crate) is_applied: bool,
}

impl<D: Document> Documents<D> {
    /// If the document already holds an edit with this idempotency key, returns the answer to the retry. The first
    /// attempt has passed the preconditions, so the retry need not.
    pub(crate) fn answer_to_retry(
        &self,
        store: &Store,
        key: &DocKey,
        edit: &Edit,
        by: Attribution<'_>,
    ) -> Result<Option<Edited>, EditError> {
        let Some(idempotency_key) = by.key else { return Ok(None) };
        let Some(open) = self.cache.get(key) else { return Ok(None) };
        let ContentState::Ready(document) = open.state() else { return Ok(None) };
        let Some(record) = &open.record else { return Ok(None) };

        let editor = store.author().editor_of(&open.id, by.editor);
        let is_retry = document.has_applied(edit, editor, idempotency_key)?;
        Ok(is_retry.then(|| unchanged(&record.heads)))
    }

    /// Checks an edit against the document's latest record, which may not be durable yet.
    pub(crate) fn check_edit(
        &self,
        store: &Store,
        key: &DocKey,
        edit: &Edit,
        precondition: &Precondition,
        recreates: bool,
        by: Attribution<'_>,
    ) -> Result<(), EditError> {
        let before = self.cache.get(key).and_then(|open| open.record.clone());
        planted!(store.faults(), PreconditionOnIndex, let before = store.index().record(key));
        planted!(store.faults(), RecreateIgnored, let recreates = false);
        check_precondition(before.as_ref(), precondition)?;

        let is_deleted = before.as_ref().map(|record| record.deleted);
        planted!(store.faults(), BaseIgnored, return check_existence(is_deleted, edit, recreates));
        match by.base {
            None => check_existence(is_deleted, edit, recreates),
            Some(EditBase::Present(base)) => {
                if !base.is_present(before.map(|record| etag(&record.heads)), is_deleted == Some(false)) {
                    return Err(EditError::BaseOutdated);
                }
                check_existence(is_deleted, edit, recreates || *base == BaseVersion::Absent)
            }
            // An edit undoes a concurrent delete, but it undoes an expiry only if it moves the deadline.
            Some(EditBase::Earlier(branch)) => {
                let stays_expired = before.is_some_and(|record| record.expired) && by.renewal.is_silent();
                if stays_expired && !branch.creates() { Err(EditError::Gone) } else { Ok(()) }
            }
        }
    }

    /// Edits the content. Each returned change must then pass [`Documents::check_own`] and be appended.
    pub(crate) fn edit(
        &mut self,
        key: &DocKey,
        by: Signature<'_>,
        edit: &Edit,
        stats: &mut Stats,
    ) -> Result<LocalEdit, EditError> {
        let open = self.cache.get_mut(key).ok_or(EditError::Busy)?;
        let created = !open.is_live();
        let is_stored = open.record.is_some();
        let before = unchanged(open.record.as_ref().map_or(&[], |record| &record.heads));
        let document = open.content_mut().ok_or(EditError::Busy)?;
        sometimes!("recreated", created && is_stored);

        // A change that would take long to apply is only encoded here. A job applies it later.
        let make = || match document.edit_unapplied(by, edit, created) {
            Some(change) => Ok((vec![change], false)),
            None => document.edit_signed(by, edit, created).map(|changes| (changes, true)),
        };
        let Ok(made) = catch_unwind(AssertUnwindSafe(make)) else {
            // The content is undefined after a panic.
            stats.dropped("edit panicked");
            open.drop_content();
            return Err(EditError::Unreadable);
        };

        let (changes, is_applied) = made?;
        let edited = if changes.is_empty() { before } else { Edited { created, changed: true, ..before } };
        Ok(LocalEdit { edited, changes, is_applied })
    }

    /// Call after appending a local change that the content lacks. The next request has a job apply it, like a peer's.
    pub(crate) fn apply_later(&mut self, key: &DocKey, chunk: Bytes) {
        if let Some(open) = self.cache.get_mut(key)
            && open.is_ready()
            && let Some(log) = &open.log
        {
            let log_index = log.len() - 1;
            open.unapplied.push((log_index, chunk));
        }
    }

    /// Checks that a local change passes the gate, as it must on every peer.
    pub(crate) fn check_own(
        &mut self,
        key: &DocKey,
        header: &ChangeHeader,
        stats: &mut Stats,
    ) -> Result<(), EditError> {
        let open = self.cache.get_mut(key).ok_or(EditError::Busy)?;
        let log = open.log.as_ref().ok_or(EditError::Busy)?;
        if judge(log, header) != Judgement::Admit {
            // The content now holds a change that peers would reject.
            stats.dropped("own change refused by the gate");
            open.drop_content();
            return Err(EditRefused::TooLarge.into());
        }
        Ok(())
    }

    /// Passes the edit on to the engine once the document's pending writes are durable.
    pub(crate) fn answer_when_durable(&self, store: &mut Store, key: &DocKey, edit: DurableEdit) {
        let batch = self.cache.get(key).and_then(|open| open.pending_batch(store));
        planted!(store.faults(), AckBeforePersist, let batch = None);
        match batch {
            Some(batch) => store.after(batch, Completion::Edit(edit)),
            None => store.outbox.emit(Effect::Durable { authored: Vec::new(), edits: vec![edit] }),
        }
    }

    /// Call after a delete or a key record. Queues a correction if a concurrent change has undone a delete.
    ///
    /// Like any edit, a correction beats a concurrent delete, and the next correction must then repeat that delete. It
    /// cannot wait for a request to load the content, because lists and feeds would show the document meanwhile.
    pub(crate) fn want_correction_if_revived(&mut self, key: DocKey) {
        let Some(open) = self.cache.get(&key) else { return };
        let is_revived = open.record.as_ref().is_some_and(|record| record.revived);
        if is_revived && !open.waiters.iter().any(|waiter| matches!(waiter, Waiter::Correct)) {
            let id = open.id.clone();
            self.push_waiter(key, &id, Waiter::Correct);
        }
    }
}

/// The answer to an edit that leaves the document at these heads.
fn unchanged(heads: &[ChangeHash]) -> Edited {
    Edited { etag: etag(heads), created: false, changed: false, held_by: 0, replicated: true }
}

fn check_precondition(record: Option<&DocumentRecord>, precondition: &Precondition) -> Result<(), EditError> {
    let current = record.filter(|record| !record.deleted).map(|record| etag(&record.heads));
    let passes_if_match = precondition.if_match.as_ref().is_none_or(|wanted| etag_matches(wanted, current));
    let passes_if_none_match =
        precondition.if_none_match.as_ref().is_none_or(|unwanted| !etag_matches(unwanted, current));
    if !passes_if_match || !passes_if_none_match {
        return Err(EditError::Precondition { current });
    }
    Ok(())
}

/// Checks whether this kind of edit needs an existing document. `is_deleted` is `None` if there is no document at all.
pub(crate) fn check_existence(is_deleted: Option<bool>, edit: &Edit, recreates: bool) -> Result<(), EditError> {
    match (edit, is_deleted) {
        (Edit::Put(_), _) => Ok(()),
        (Edit::MergePatch(_) | Edit::Increment { .. }, _) if recreates => Ok(()),
        (_, Some(true)) => Err(EditError::Gone),
        (Edit::Delete | Edit::JsonPatch(_), None) => Err(EditError::NotFound),
        (Edit::Delete | Edit::JsonPatch(_) | Edit::MergePatch(_) | Edit::Increment { .. }, _) => Ok(()),
    }
}

/// An absent or deleted document has no `current` etag, and matches nothing.
fn etag_matches(wanted: &EtagMatch, current: Option<Etag>) -> bool {
    let Some(current) = current else { return false };
    match wanted {
        EtagMatch::Any => true,
        EtagMatch::OneOf(etags) => etags.contains(&current),
    }
}
