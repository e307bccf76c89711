//! Hands batches, loads and jobs to the driver, and its answers to the part that waits for each.

use bytes::Bytes;

use super::job::{Job, JobOutput, Verdict, Work};
use super::{Outgoing, Replica};
use crate::api::{BatchId, EditError, Event, LoadId, ReadError, ReadId, ReadOptions, ReviewError};
use crate::documents::Document;
use crate::faults::planted;
use crate::replication::open::load::{CorruptLog, Unreadable};
use crate::replication::open::queue::{Cause, Task, Waiter};
use crate::replication::recovery::rebuild::{NotRebuilt, Rebuilt};
use crate::replication::store::batch::{Completion, Flush};
use crate::replication::store::meta::{TRIMMED, document_in, meta_removal};
use crate::replication::store::outbox::{Effect, LoadPurpose};
use crate::replication::store::records::{
    DOC_KEY_BYTES, DocKey, KnownMember, NodeRecord, SNAPSHOTS, Snapshot, members_write,
};
use crate::sometimes;
use crate::stats::Stats;
use crate::storage::{Table, VALUE_PREFIX};
use crate::time::Instant;

/// A read whose answer included changes that were then discarded: its document, id, and whether it wants conflicts.
type DiscardedRead = (DocKey, ReadId, ReadOptions);

impl<D: Document> Replica<D> {
    pub(crate) fn save_node(&mut self, record: &NodeRecord) {
        self.store.write(record.write());
        self.store.then(Completion::Node);
    }

    pub(crate) fn save_members(&mut self, members: &[KnownMember]) {
        if !self.store.is_failed() {
            self.store.write(members_write(members));
        }
    }

    pub(crate) fn flush(&mut self) -> Option<Flush> {
        if !self.store.is_failed() && (!self.store.is_full() || self.store.bytes_waiting() > 0) {
            self.retained.save_purged(&mut self.store);
        }
        self.store.flush()
    }

    pub(crate) fn persisted(&mut self, batch: BatchId, now: Instant, stats: &mut Stats) {
        stats.batches += 1;
        let (mut authored, mut edits) = (Vec::new(), Vec::new());
        // Resume documents only after the index has caught up.
        let mut woken = Vec::new();
        let mut completions = self.store.on_persisted(batch).into_iter().peekable();
        while let Some(done) = completions.next() {
            let (recovery, mut cx) = self.recovery();
            match done {
                Completion::Node => self.start(now, stats),
                Completion::Update { key, record, authored: chunk, origin } => {
                    *if chunk.is_some() { &mut stats.changes_authored } else { &mut stats.changes_received } += 1;
                    authored.extend(chunk.map(|chunk| (record.id.clone(), chunk)));
                    // An expiry has two changes, and is one event.
                    let expires = |next: &Completion| matches!(next, Completion::Update { key: of, record, .. } if *of == key && record.expired);
                    let is_reported =
                        record.deadline().is_none_or(|it| it.ttl_ms > 0) || !completions.peek().is_some_and(expires);
                    cx.store.on_updated(key, *record, (origin, is_reported), now);
                    woken.extend(cx.open.on_updated(cx.store, &key).then_some(key));
                }
                Completion::Edit(edit) => edits.push(edit),
                Completion::Absent { id, error } => cx.store.outbox.event(Event::Edited(id, Err(error))),
                Completion::Read { id, answer, .. } => cx.store.outbox.event(Event::Read(id, *answer)),
                Completion::Review { id, answer } => cx.store.outbox.event(Event::Reviewed(id, Ok(answer))),
                Completion::Ticket(ticket) => cx.store.outbox.delivered(Some(ticket), 1, true),
                Completion::Removed { key, purged, deleted } => {
                    cx.open.on_removed(&key);
                    if cx.store.on_removed(key, purged, deleted.map(|summary| *summary)) && purged {
                        cx.retained.count_purged_document();
                    }
                    woken.push(key);
                }
                Completion::Trimmed { key, base } => {
                    cx.retained.on_trimmed(cx.store, key, base);
                    woken.push(key);
                }
                Completion::Purged { .. } => {}
                Completion::Unsent => self.leaf.on_saved(),
                Completion::Unplaced { number } => recovery.unplaced.on_saved(&mut cx, number, now),
                Completion::Slice { key, number } => {
                    recovery.unplaced.on_slice_saved(&mut cx, key, number);
                    woken.push(key);
                }
                Completion::Damage { key } => {
                    recovery.healing.on_saved(&mut cx, key);
                    woken.push(key);
                }
            }
        }
        for key in woken {
            self.advance(key, now, stats);
        }
        planted!(self.store.faults(), PushBeforePersist, authored.clear());
        planted!(self.store.faults(), AckBeforePersist, edits.clear());
        self.store.outbox.emit(Effect::Durable { authored, edits });
    }

    fn start(&mut self, now: Instant, stats: &mut Stats) {
        self.store.outbox.emit(Effect::Started);
        if self.store.start() {
            sometimes!("asked before the start", self.waiting() > 0);
            self.recovery.unplaced.hold_recovered(now);
            for key in self.open.keys() {
                self.advance(key, now, stats);
            }
            self.readers.histories.resume_early(&mut self.store);
        }
    }

    /// The disk is full; no pending batch was written.
    pub(crate) fn refused(&mut self, batch: BatchId, until: Instant, now: Instant, stats: &mut Stats) {
        // The first refusal already discarded the whole epoch.
        if !self.store.is_pending(batch) {
            sometimes!("refused in its turn");
            return;
        }
        sometimes!("disk full");
        let lost = self.open.with_pending_writes(&self.store);
        let refused = self.store.on_full(until);
        let mut again = self.discard(refused, &EditError::DiskFull, &ReviewError::DiskFull);
        let must_renew = true;
        planted!(self.store.faults(), GenerationKept, let must_renew = false);
        if must_renew {
            self.store.renew_actors();
        }
        self.open.forget_value_rows();
        lost.iter().for_each(|key| self.open.on_refused(&mut self.store, key));
        planted!(self.store.faults(), ReadsLostWhenFull, again.clear());
        sometimes!("read asked again", !again.is_empty());
        for (key, id, options) in again {
            match self.index().id(&key) {
                Some(document) => self.open.push_waiter(key, &document, Waiter::Read { id, options }),
                None => self.store.outbox.event(Event::Read(id, Err(ReadError::NotFound))),
            }
        }
        for key in self.open.keys() {
            self.advance(key, now, stats);
        }
    }

    /// Permanently fails all unacknowledged requests.
    pub(crate) fn storage_failed(&mut self) {
        sometimes!("storage failed");
        let refused = self.store.on_failed();
        for (_, id, _) in self.discard(refused, &EditError::StorageFailed, &ReviewError::StorageFailed) {
            self.store.outbox.event(Event::Read(id, Err(ReadError::Unreadable)));
        }
        for key in self.open.keys() {
            self.fail_waiters(key, &EditError::StorageFailed, &ReviewError::StorageFailed);
        }
        self.readers.histories.resume_early(&mut self.store);
        self.store.outbox.event(Event::StorageFailed);
    }

    fn discard(&mut self, refused: Vec<Completion>, error: &EditError, review: &ReviewError) -> Vec<DiscardedRead> {
        self.leaf.roll_back();
        let ((recovery, mut cx), mut reads) = (self.recovery(), Vec::new());
        for done in refused {
            match done {
                Completion::Node => cx.store.outbox.emit(Effect::NodeRefused),
                Completion::Update { .. } | Completion::Removed { .. } | Completion::Unsent => {}
                Completion::Trimmed { .. } => cx.retained.abandon_trim(),
                Completion::Purged { scope, firsts } => cx.retained.save_again(&scope, firsts),
                Completion::Unplaced { number } => recovery.unplaced.on_refused(&mut cx, number),
                Completion::Slice { number, .. } => recovery.unplaced.on_slice_refused(&mut cx, number),
                Completion::Damage { .. } => recovery.healing.on_refused(&mut cx),
                Completion::Edit(edit) => cx.store.outbox.event(Event::Edited(edit.id, Err(error.clone()))),
                Completion::Absent { id, .. } => cx.store.outbox.event(Event::Edited(id, Err(error.clone()))),
                Completion::Read { id, key, options, .. } => reads.push((key, id, options)),
                Completion::Review { id, .. } => cx.store.outbox.event(Event::Reviewed(id, Err(review.clone()))),
                Completion::Ticket(ticket) => {
                    let is_stored = false;
                    planted!(cx.store.faults(), HeldWhenRefused, let is_stored = true);
                    cx.store.outbox.delivered(Some(ticket), 1, is_stored);
                }
            }
        }
        reads
    }

    /// Storage has found a row that fails its checksum.
    pub(crate) fn on_damage(&mut self, table: Table, key: &[u8], now: Instant, stats: &mut Stats) {
        match (table, key.get(..DOC_KEY_BYTES).and_then(DocKey::from_slice)) {
            _ if self.store.is_failed() => {}
            (Table::Meta, _) if key == TRIMMED => self.store.write_removals(),
            (Table::Meta, _) if key.starts_with(SNAPSHOTS[0]) => drop(self.store.write(meta_removal(key, &[]))),
            (Table::Meta, _) if key.starts_with(VALUE_PREFIX) => {
                if let Some(document) = document_in(key, VALUE_PREFIX) {
                    self.open.remove_value(&mut self.store, document);
                }
            }
            (Table::Meta, _) => {
                self.retained.rewrite(&mut self.store, key, now);
                self.recovery.rewrite(&mut self.store, key);
                self.leaf.rewrite(&mut self.store, key);
            }
            (_, None) => {}
            (Table::Documents, Some(document)) => self.maintain(document, Task::RewriteRecord, now, stats),
            (Table::Changes, Some(document)) => {
                self.start_healing(document);
                self.advance(document, now, stats);
            }
        }
    }

    fn start_healing(&mut self, key: DocKey) {
        let (recovery, mut cx) = self.recovery();
        recovery.healing.on_corrupt_log(&mut cx, key);
    }

    pub(crate) fn loaded(
        &mut self,
        load: LoadId,
        rows: Vec<(Bytes, Bytes)>,
        complete: bool,
        now: Instant,
        stats: &mut Stats,
    ) {
        let Some(purpose) = self.store.outbox.end_load(load) else { return };
        match purpose {
            LoadPurpose::Snapshot(key) => self.open.on_snapshot_loaded(&mut self.store, key, rows),
            LoadPurpose::Open(key, snapshot) => {
                if let Some(read) = self.open.on_rows_loaded(&self.store, (key, load), snapshot, rows) {
                    self.run_job(key, Work::Read(read), stats);
                }
                self.advance(key, now, stats);
            }
            LoadPurpose::History(id, key, changes) => {
                let (asked, trimming) = ((id, key, changes), self.retained.trimming());
                if let Some(page) = self.readers.histories.on_loaded::<D>(&mut self.store, asked, rows, trimming) {
                    self.run_job(key, Work::History(Box::new(page)), stats);
                }
            }
            LoadPurpose::VersionSnapshot => self.readers.versions.on_snapshot_loaded::<D>(&mut self.store, load, rows),
            LoadPurpose::Version => {
                let version = self.readers.versions.on_loaded(load, rows, complete);
                self.run_job(version.key(), Work::Version(version), stats);
            }
            LoadPurpose::Serve(number) => {
                let trimming = self.retained.trimming();
                self.readers.serves.on_loaded(&mut self.store, &self.open, number, (&rows, complete), trimming, stats);
            }
            LoadPurpose::Ancestors => {
                self.readers.searches.on_loaded::<D>(&mut self.store, load, Some((&rows, complete)))
            }
            LoadPurpose::Trim(number) => {
                if let Some((key, trimmer)) = self.retained.on_trim_loaded(number) {
                    self.hand_off(key, Work::Trim(number, trimmer, rows));
                }
            }
            LoadPurpose::Salvage(key) => {
                let (recovery, mut cx) = self.recovery();
                recovery.start_rebuild(&mut cx, key, Cause::Damage(Snapshot::read(&key, &rows).map(Box::new)));
            }
            LoadPurpose::Rebuild(key) => {
                let (recovery, cx) = self.recovery();
                if let Some(rebuild) = recovery.on_rebuild_loaded(&cx, (key, load), rows, now) {
                    self.hand_off(key, Work::Rebuild(Box::new(rebuild)));
                }
            }
            LoadPurpose::Scrub => {
                if let Some((key, reading)) = self.recovery.scrub.on_loaded((&rows, complete), now, stats) {
                    self.hand_off(key, Work::Scrub(reading, rows));
                }
            }
        }
    }

    pub(crate) fn load_failed(&mut self, load: LoadId, stats: &mut Stats) {
        let Some(purpose) = self.store.outbox.end_load(load) else { return };
        match purpose {
            LoadPurpose::Open(key, _) | LoadPurpose::Snapshot(key) | LoadPurpose::Salvage(key) => {
                self.on_unreadable(key, stats);
            }
            LoadPurpose::History(id, ..) => {
                self.readers.histories.finish(&mut self.store, id, Err(ReadError::Unreadable))
            }
            LoadPurpose::Version | LoadPurpose::VersionSnapshot => {
                self.readers.versions.on_load_failed(&mut self.store, load)
            }
            LoadPurpose::Serve(number) => self.readers.serves.on_load_failed(number),
            LoadPurpose::Ancestors => self.readers.searches.on_loaded::<D>(&mut self.store, load, None),
            LoadPurpose::Trim(_) => self.retained.abandon_trim(),
            LoadPurpose::Rebuild(key) => {
                let cause = self.recovery.end_rebuild_load(load);
                self.on_rebuilt(key, (cause, Err(NotRebuilt::Unusable)), stats);
            }
            LoadPurpose::Scrub => self.recovery.scrub.skip(),
        }
    }

    /// Runs small work at once.
    pub(super) fn run_job(&mut self, key: DocKey, work: Work<D>, stats: &mut Stats) {
        if let Work::Update(update) = &work
            && let Some(updated) = update.run_if_flat()
        {
            self.on_verdict(Verdict { key, found: JobOutput::Updated(updated) }, stats);
        } else if work.is_small() {
            self.on_verdict(Job { key, work }.run(), stats);
        } else {
            self.hand_off(key, work);
        }
    }

    pub(super) fn hand_off(&mut self, key: DocKey, work: Work<D>) {
        self.outgoing.extend(std::iter::from_fn(|| self.store.outbox.poll_effect()).map(Outgoing::Effect));
        self.outgoing.push_back(Outgoing::Job(Job { key, work }));
    }

    pub(crate) fn verdict(&mut self, verdict: Verdict<D>, now: Instant, stats: &mut Stats) {
        let key = verdict.key;
        self.on_verdict(verdict, stats);
        planted!(self.store.faults(), VerdictWakesNobody, return);
        self.advance(key, now, stats);
    }

    fn on_verdict(&mut self, Verdict { key, found }: Verdict<D>, stats: &mut Stats) {
        match found {
            JobOutput::Read(read) => match self.open.on_log_read(&mut self.store, key, read) {
                Ok(Some(update)) => self.run_job(key, Work::Update(update), stats),
                Ok(None) => {}
                Err(CorruptLog) => {
                    self.on_unreadable(key, stats);
                    self.start_healing(key);
                }
            },
            JobOutput::Updated(updated) => {
                if let Err(Unreadable) = self.open.on_content_built(&mut self.store, key, updated, stats) {
                    self.on_unreadable(key, stats);
                }
            }
            JobOutput::History(id, answer) => self.readers.histories.finish(&mut self.store, id, answer),
            JobOutput::Version(version, answer) => self.readers.versions.on_built(&mut self.store, version, answer),
            JobOutput::Trimmed(number, trimmer) => {
                self.retained.on_trim_page(&mut self.store, &mut self.open, number, trimmer, stats);
            }
            JobOutput::Dropped => {}
            JobOutput::Rebuilt(rebuilt) => self.on_rebuilt(key, *rebuilt, stats),
            JobOutput::Scrubbed { differs } => {
                let (recovery, mut cx) = self.recovery();
                recovery.scrub.on_compared(&mut cx, key, differs);
            }
        }
    }

    fn on_rebuilt(&mut self, key: DocKey, (cause, new): (Cause, Result<Rebuilt, NotRebuilt>), stats: &mut Stats) {
        let Some(id) = self.open.get(&key).map(|open| open.id().clone()) else { return };
        self.open.end_load(&key);
        match new.and_then(|new| if self.store.is_failed() { Err(NotRebuilt::Unusable) } else { Ok(new) }) {
            Ok(new) => {
                if matches!(cause, Cause::Purged(..)) {
                    self.leaf.forget_unsent(&mut self.store, key, &id);
                }
                let (recovery, mut cx) = self.recovery();
                recovery.commit_rebuild(&mut cx, (key, id), &cause, new);
            }
            Err(why) => {
                self.store.outbox.delivered(cause.ticket(), 1, false);
                self.on_unreadable(key, stats);
                if why == NotRebuilt::Damaged {
                    self.start_healing(key);
                }
            }
        }
    }
}
