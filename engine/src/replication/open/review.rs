//! Operator review of quarantined changes.
//!
//! A change is quarantined if it fails the gate ([`judge`]) or its trial. Its descendants inherit the quarantine. The
//! change's row, a [`StoredChange`], has the judgement.
//!
//! An operator can ask for two kinds of review:
//!
//! - [`Review::Release`] reruns the gate, whose rules may have changed with an upgrade.
//! - [`Review::Drop`] deletes nothing. It sets `dropped` in the row, so that this node no longer reports the change.
//!
//! Neither alters heads or roots, or frees space: peers must still be able to fetch the change. All servers of one
//! version reach the same judgement, so a release cannot override the gate.
//!
//! A review has three steps. [`Documents::begin_review`] reloads the whole log. [`Documents::apply_review`] changes the
//! judgements in its rows. [`Documents::end_review`] answers, after the released changes have had their trial.
//!
//! Meanwhile, the review is the first of the document's waiters. Its field `tried` carries the changes to report from
//! the second step to the third.
//!
//! `stored` always holds the rows after the document's base snapshot, and `headers` their metadata in the same order.
//! An index into the log also counts the trimmed changes, so that of `stored[index]` is `trimmed + index`.

use super::Documents;
use super::queue::Waiter;
use crate::api::{Event, ReadId, Review, ReviewError, Reviewed};
use crate::documents::gate::{Judgement, Log, judge};
use crate::documents::{ChangeHeader, Document, Quarantine};
use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;
use crate::replication::store::Store;
use crate::replication::store::batch::Completion;
use crate::replication::store::decode::{extend_log, log_at};
use crate::replication::store::records::{DocKey, StoredChange};
use crate::sometimes;

impl<D: Document> Documents<D> {
    /// Forces a full reload, during which incoming changes wait. Returns false while I/O is pending.
    pub(super) fn begin_review(&mut self, store: &Store, key: &DocKey) -> bool {
        let Some(open) = self.cache.get_mut(key) else { return false };
        let is_pending = open.pending_batch(store).is_some();
        if is_pending || open.awaits_rows() || !store.is_started() {
            return false;
        }

        if let Some(Waiter::Review { begun, .. }) = open.waiters.front_mut() {
            *begun = true;
        }
        open.reset();
        open.needs_whole_log = true;
        true
    }

    /// Updates and stages the judgements of a freshly loaded log, if a review is waiting.
    pub(super) fn apply_review(
        &mut self,
        store: &mut Store,
        key: DocKey,
        stored: &mut [StoredChange],
        headers: &[ChangeHeader],
    ) {
        let faults = store.faults();
        let Some(open) = self.cache.get_mut(&key) else { return };
        let Some(Waiter::Review { review, begun: true, tried, .. }) = open.waiters.front_mut() else { return };
        let Some(before) = &open.log else { return };
        let Some(record) = &mut open.record else { return };

        // Change the judgements in the rows, and derive the log from them again.
        let base_log = log_at(before.genesis(), open.base.as_ref().map(|base| &base.snapshot));
        let trimmed = base_log.len();
        let modified = match *review {
            Review::Release(selected) => {
                sometimes!("judged again");
                planted!(faults, ReleaseCutShort, let selected = selected.or(first_quarantined(stored, headers)));
                release(base_log.clone(), stored, headers, selected, faults)
            }
            Review::Drop(selected) => mark_dropped(before, trimmed, stored, headers, selected).into_iter().collect(),
        };
        let Some(log) = extend_log::<D>(base_log, stored, headers, faults) else { return };

        let reported = reported_changes(*review, before, &log, trimmed, headers);
        *tried = reported.iter().filter_map(|log_index| log.hash(*log_index).copied()).collect();
        if modified.is_empty() {
            return;
        }

        // A released change may alter the value, so the document gets a new index position. The change has yet to pass
        // its trial, so the verified part of the log must end before it.
        if let Some(first_released) = reported.into_iter().find(|log_index| log.quarantined(*log_index).is_none()) {
            record.sequence = store.next_sequence();
            record.verified = record.verified.min(u32::try_from(first_released).unwrap_or(u32::MAX));
        }
        record.quarantined = count_undropped(&log, trimmed, stored);
        record.follow_live_heads(&log);
        planted!(faults, DropForgets if matches!(review, Review::Drop(_)), record.heads = log.live_heads());

        let record = record.clone();
        open.log = Some(log);
        for change in modified.iter().filter_map(|index| stored.get(*index)) {
            store.write(change.write());
        }
        self.stage(store, key, record);
    }

    /// Reports the judgements of the `tried` changes, once they are durable.
    pub(crate) fn end_review(&self, store: &mut Store, key: DocKey, id: ReadId, review: Review, tried: &[ChangeHash]) {
        let open = self.cache.get(&key);
        let Some(log) = open.and_then(|open| open.log.as_ref()).filter(|log| !log.is_empty()) else {
            store.outbox.event(Event::Reviewed(id, Err(ReviewError::NotFound)));
            return;
        };

        let outcome = |hash: &ChangeHash| {
            let index = log.index_of(hash)?;
            Some(Reviewed { change: *hash, quarantine: log.quarantined(index) })
        };
        let answer: Vec<Reviewed> = tried.iter().filter_map(outcome).collect();
        let names_one_change = review != Review::Release(None);
        if answer.is_empty() && names_one_change {
            store.outbox.event(Event::Reviewed(id, Err(ReviewError::NotQuarantined)));
            return;
        }

        match open.and_then(|open| open.pending_batch(store)) {
            Some(batch) => store.after(batch, Completion::Review { id, answer }),
            None => store.outbox.event(Event::Reviewed(id, Ok(answer))),
        }
    }

    /// Fails a review whose write was refused, instead of retrying forever.
    pub(super) fn end_refused_review(&mut self, store: &mut Store, key: &DocKey) {
        let waiters = self.cache.get_mut(key).map(|open| &mut open.waiters);
        let is_begun = |waiter: &mut Waiter| matches!(waiter, Waiter::Review { begun: true, .. });
        if let Some(Waiter::Review { id, .. }) = waiters.and_then(|waiters| waiters.pop_front_if(is_begun)) {
            self.waiting -= 1;
            store.outbox.event(Event::Reviewed(id, Err(ReviewError::DiskFull)));
        }
    }
}

/// Judges the selected change again, or all without a selection, and every inherited quarantine. `log` ends before the
/// first stored change. Returns the indexes of the modified rows in `stored`.
fn release(
    mut log: Log,
    stored: &mut [StoredChange],
    headers: &[ChangeHeader],
    selected: Option<ChangeHash>,
    faults: Faults,
) -> Vec<usize> {
    let is_selected = |hash: &ChangeHash| selected.is_none_or(|selected| selected == *hash);

    // Rebuild the log in order, so that each change is judged with the new judgements of its ancestors.
    let mut judged = Vec::with_capacity(stored.len());
    for (change, header) in stored.iter().zip(headers) {
        if log.contains(&header.hash) || !log.knows_all(&header.deps) {
            break;
        }
        let quarantine = match change.quarantine {
            Some(old_judgement) if old_judgement == Quarantine::Ancestor || is_selected(&header.hash) => {
                let judgement = judge(&log, header);
                planted!(faults, ReleaseUnjudged, let judgement = Judgement::Admit);
                match judgement {
                    Judgement::Quarantine(why) => Some(why),
                    Judgement::Admit | Judgement::Known | Judgement::Orphan { .. } => None,
                }
            }
            old_judgement => old_judgement,
        };
        log.push(header, quarantine);
        judged.push(quarantine);
    }

    // Copy the judgements to the rows. A drop is undone if its change was selected, or has left the quarantine.
    let mut modified = Vec::new();
    for (index, ((change, header), quarantine)) in stored.iter_mut().zip(headers).zip(judged).enumerate() {
        // Ask the final log, because a later change with the same actor and `seq` can put this one into quarantine.
        let dropped = change.dropped && !is_selected(&header.hash) && log.quarantined(change.order as usize).is_some();
        if change.quarantine != quarantine || change.dropped != dropped {
            change.quarantine = quarantine;
            change.dropped = dropped;
            modified.push(index);
        }
    }
    modified
}

/// Marks a quarantined change as dropped. Returns its index in `stored` if that has modified the row.
///
/// The first stored change has the log index `trimmed`.
fn mark_dropped(
    log: &Log,
    trimmed: usize,
    stored: &mut [StoredChange],
    headers: &[ChangeHeader],
    selected: ChangeHash,
) -> Option<usize> {
    let index = headers.iter().position(|header| header.hash == selected)?;
    let is_quarantined = log.quarantined(trimmed + index).is_some();
    sometimes!("put aside", is_quarantined);

    let change = stored.get_mut(index)?;
    if !is_quarantined || change.dropped {
        return None;
    }
    change.dropped = true;
    Some(index)
}

/// The log indexes of the formerly quarantined changes that the review has named, or has released with an ancestor.
fn reported_changes(review: Review, before: &Log, after: &Log, trimmed: usize, headers: &[ChangeHeader]) -> Vec<usize> {
    let mut reported = Vec::new();
    for (log_index, header) in (trimmed..).zip(headers) {
        let is_named = match review {
            Review::Release(None) => true,
            Review::Release(Some(selected)) | Review::Drop(selected) => selected == header.hash,
        };
        if before.quarantined(log_index).is_some() && (is_named || after.quarantined(log_index).is_none()) {
            reported.push(log_index);
        }
    }
    reported
}

/// The number of quarantined changes that no operator has dropped.
fn count_undropped(log: &Log, trimmed: usize, stored: &[StoredChange]) -> u32 {
    let changes = (trimmed..).zip(stored);
    let count = changes.filter(|(log_index, change)| log.quarantined(*log_index).is_some() && !change.dropped).count();
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Only for a planted bug.
fn first_quarantined(stored: &[StoredChange], headers: &[ChangeHeader]) -> Option<ChangeHash> {
    stored.iter().zip(headers).find(|(change, _)| change.quarantine.is_some()).map(|(_, header)| header.hash)
}
