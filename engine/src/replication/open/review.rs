//! Operator review of quarantined changes.
//!
//! A release reruns the gate, whose rules may have changed with an upgrade. A drop only dismisses the report. Neither
//! alters heads or roots, or frees space: peers must still be able to fetch the change. All servers of one version
//! reach the same verdict, so a release cannot override the gate.

use super::Documents;
use super::queue::Waiter;
use crate::api::{Event, ReadId, Review, ReviewError, Reviewed};
use crate::documents::gate::{Judgement, Log, judge};
use crate::documents::{ChangeHeader, Document, Quarantine};
use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;
use crate::replication::store::Store;
use crate::replication::store::batch::Completion;
use crate::replication::store::records::{DocKey, StoredChange};
use crate::replication::store::stored::{extend_log, log_at};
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
        open.is_whole = true;
        true
    }

    /// Updates and stages the verdicts of a freshly loaded log, if a review is waiting.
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
        let (Some(before), Some(record)) = (&open.log, &mut open.record) else { return };
        let start = log_at(before.genesis(), open.base.as_ref().map(|base| &base.snapshot));
        // Indexes below are relative to the first stored change.
        let trimmed = start.len();
        let in_quarantine = |index: usize| before.quarantined(trimmed + index).is_some();
        let modified = match *review {
            Review::Release(selected) => {
                sometimes!("judged again");
                planted!(faults, ReleaseCutShort, let selected = selected.or(first_quarantined(stored, headers)));
                release(
                    start.clone(),
                    stored,
                    headers,
                    |hash| selected.is_none_or(|selected| selected == *hash),
                    faults,
                )
            }
            Review::Drop(selected) => {
                let found = headers.iter().position(|header| header.hash == selected);
                let found = found.filter(|index| in_quarantine(*index));
                sometimes!("put aside", found.is_some());
                found.into_iter().filter_map(|index| mark_dropped(index, stored)).collect()
            }
        };
        let Some(log) = extend_log::<D>(start, stored, headers, faults) else { return };
        let is_tried = |index: &usize| {
            let is_named = headers.get(*index).is_some_and(|header| match *review {
                Review::Release(selected) => selected.is_none_or(|selected| selected == header.hash),
                Review::Drop(selected) => selected == header.hash,
            });
            in_quarantine(*index) && (is_named || log.quarantined(trimmed + index).is_none())
        };
        let looked_at: Vec<usize> = (0..stored.len()).filter(is_tried).collect();
        *tried = looked_at.iter().filter_map(|index| log.hash(trimmed + index).copied()).collect();
        if modified.is_empty() {
            return;
        }
        let first_freed = looked_at.into_iter().find(|index| log.quarantined(trimmed + index).is_none());
        if let Some(first) = first_freed {
            record.sequence = store.next_sequence();
            record.verified = record.verified.min(u32::try_from(trimmed + first).unwrap_or(u32::MAX));
        }
        let counts =
            |(index, change): &(usize, &StoredChange)| log.quarantined(trimmed + index).is_some() && !change.dropped;
        let counted = stored.iter().enumerate().filter(counts).count();
        record.quarantined = u32::try_from(counted).unwrap_or(u32::MAX);
        record.follow_live_heads(&log);
        planted!(faults, DropForgets if matches!(review, Review::Drop(_)), record.heads = log.live_heads());
        let record = record.clone();
        open.log = Some(log);
        for change in modified.iter().filter_map(|index| stored.get(*index)) {
            store.write(change.write());
        }
        self.stage(store, key, record);
    }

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
        if answer.is_empty() && review != Review::Release(None) {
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

/// Rejudges the selected changes and inherited quarantines. Returns the modified indexes.
fn release(
    mut log: Log,
    stored: &mut [StoredChange],
    headers: &[ChangeHeader],
    is_selected: impl Fn(&ChangeHash) -> bool,
    faults: Faults,
) -> Vec<usize> {
    let mut judged = Vec::with_capacity(stored.len());
    for (change, header) in stored.iter().zip(headers) {
        if log.contains(&header.hash) || !log.knows_all(&header.deps) {
            break;
        }
        let quarantine = match change.quarantine {
            Some(noted) if noted == Quarantine::Ancestor || is_selected(&header.hash) => {
                let judgement = judge(&log, header);
                planted!(faults, ReleaseUnjudged, let judgement = Judgement::Admit);
                match judgement {
                    Judgement::Quarantine(why) => Some(why),
                    Judgement::Admit | Judgement::Known | Judgement::Orphan { .. } => None,
                }
            }
            noted => noted,
        };
        log.push(header, quarantine);
        judged.push(quarantine);
    }
    let mut modified = Vec::new();
    for (index, ((change, header), quarantine)) in stored.iter_mut().zip(headers).zip(judged).enumerate() {
        // Use the final log: a later change can displace this one.
        let dropped = change.dropped && !is_selected(&header.hash) && log.quarantined(change.order as usize).is_some();
        if (change.quarantine, change.dropped) != (quarantine, dropped) {
            (change.quarantine, change.dropped) = (quarantine, dropped);
            modified.push(index);
        }
    }
    modified
}

fn mark_dropped(index: usize, stored: &mut [StoredChange]) -> Option<usize> {
    let change = stored.get_mut(index).filter(|change| !change.dropped)?;
    change.dropped = true;
    Some(index)
}

/// Only for a planted bug.
fn first_quarantined(stored: &[StoredChange], headers: &[ChangeHeader]) -> Option<ChangeHash> {
    stored.iter().zip(headers).find(|(change, _)| change.quarantine.is_some()).map(|(_, header)| header.hash)
}
