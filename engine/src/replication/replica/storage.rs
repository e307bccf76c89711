//! Hands batches, loads and jobs to the driver, and its answers to the part that waits for each.
//!
//! | Work | Leaves through | On success | On failure |
//! |---|---|---|---|
//! | batch | `flush` | `handle_persisted` | `handle_refused` for a full disk, else `handle_storage_failed` |
//! | load | the outbox | `handle_loaded` | `handle_load_failed` |
//! | job | `hand_off` | `handle_verdict` | |
//!
//! Each completion reaches either `complete`, which publishes its write, or `discard`, which takes it back.

use bytes::Bytes;

use super::job::{Job, JobOutput, Subject, Verdict, Work};
use super::{Outgoing, Replica};
use crate::api::{BatchId, EditError, Event, LoadId, ReadError, ReadId, ReadOptions, ReviewError};
use crate::documents::{Document, DocumentId, scope_index};
use crate::faults::planted;
use crate::membership::Departures;
use crate::replication::open::load::{CorruptLog, Unreadable};
use crate::replication::open::queue::{Cause, Task, Waiter};
use crate::replication::open::update::LoadedPage;
use crate::replication::readers::serve::LoadedRows;
use crate::replication::recovery::kept::KeptProgress;
use crate::replication::recovery::rebuild::{NotRebuilt, OldPage, Rebuild, RebuildStep};
use crate::replication::store::batch::{Completion, Flush, Origin, RecordRemoval};
use crate::replication::store::meta::{TRIMMED, document_in, meta_removal};
use crate::replication::store::outbox::{DurableEdit, Effect, LoadPurpose};
use crate::replication::store::records::{
    DOC_KEY_BYTES, DocKey, DocumentRecord, KnownMember, NodeRecord, SNAPSHOTS, Snapshot, departures_write,
    members_write,
};
use crate::sometimes;
use crate::stats::Stats;
use crate::storage::{Table, VALUE_PREFIX};
use crate::time::Instant;

/// A read whose answer included changes that were then discarded.
struct DiscardedRead {
    key: DocKey,
    id: ReadId,
    options: ReadOptions,
}

/// A change that has become durable, with the record that it has given its document.
pub(super) struct DurableChange {
    pub(super) key: DocKey,
    pub(super) record: DocumentRecord,
    /// The change, if this node must push it.
    pub(super) authored: Option<Bytes>,
    pub(super) origin: Origin,
}

/// What the completions of durable batches leave to do, once the index has caught up with all of them.
#[derive(Default)]
pub(super) struct FollowUps {
    /// The documents to advance.
    woken: Vec<DocKey>,
    /// The changes to push.
    authored: Vec<(DocumentId, Bytes)>,
    /// How many changes of other nodes each scope has got.
    received: [u64; 2],
    /// The edits to answer.
    edits: Vec<DurableEdit>,
}

impl<D: Document> Replica<D> {
    pub(crate) fn save_node(&mut self, record: &NodeRecord) {
        self.store.write_node(record.write());
    }

    /// Writes both in one batch, so that no crash loses a reaped member for which trimming must wait.
    pub(crate) fn save_members(&mut self, members: &[KnownMember], departures: &Departures) {
        if !self.store.is_failed() {
            self.store.write(members_write(members));
            self.store.write(departures_write(departures));
        }
    }

    /// Returns the next batch for the driver, with the actors that were purged since the last one.
    pub(crate) fn flush(&mut self) -> Option<Flush> {
        // On a full disk, purged actors only go along with other writes.
        let may_write = !self.store.is_full() || self.store.bytes_waiting() > 0;
        if !self.store.is_failed() && may_write {
            self.retained.save_purged(&mut self.store);
        }
        self.store.flush()
    }

    /// Completes `batch` and all earlier batches, which are now durable.
    pub(crate) fn handle_persisted(&mut self, batch: BatchId, now: Instant, stats: &mut Stats) {
        stats.batches += 1;
        let mut follow_ups = FollowUps::default();
        let mut completions = self.store.on_persisted(batch).into_iter().peekable();
        while let Some(done) = completions.next() {
            self.complete(done, completions.peek(), &mut follow_ups, now, stats);
        }

        let FollowUps { woken, mut authored, received, mut edits } = follow_ups;
        for key in woken {
            self.advance(key, now, stats);
        }

        planted!(self.store.faults(), PushBeforePersist, authored.clear());
        planted!(self.store.faults(), AckBeforePersist, edits.clear());
        if received != [0; 2] {
            self.store.outbox.emit(Effect::Received(received));
        }
        self.store.outbox.emit(Effect::Durable { authored, edits });
    }

    /// Passes one completion of a durable batch to its part. `next` is the completion after it.
    fn complete(
        &mut self,
        done: Completion,
        next: Option<&Completion>,
        follow_ups: &mut FollowUps,
        now: Instant,
        stats: &mut Stats,
    ) {
        let (recovery, mut cx) = self.recovery();
        match done {
            Completion::Node => self.start(now, stats),
            Completion::Update { key, record, authored, origin } => {
                let is_reported = !only_announces_expiry(&key, &record, next);
                self.on_durable(DurableChange { key, record: *record, authored, origin }, follow_ups, now, stats);
                if is_reported {
                    self.store.report_change(&key);
                }
            }
            Completion::Created { documents, origin } => self.on_created(documents, origin, follow_ups, now, stats),
            Completion::Edit(edit) => follow_ups.edits.push(edit),
            Completion::Absent { id, error } => cx.store.outbox.event(Event::Edited(id, Err(error))),
            Completion::Read { id, answer, .. } => cx.store.outbox.event(Event::Read(id, *answer)),
            Completion::Review { id, answer } => cx.store.outbox.event(Event::Reviewed(id, Ok(answer))),
            Completion::Ticket(ticket) => cx.store.outbox.complete_item(Some(ticket)),
            Completion::Removed { key, removal, deleted } => {
                cx.open.on_removed(&key);
                let was_indexed = cx.store.on_removed(key, removal, deleted.map(|summary| *summary));
                if was_indexed && removal == RecordRemoval::Purged {
                    cx.retained.count_purged_document();
                }
                follow_ups.woken.push(key);
            }
            Completion::Trimmed { key, base } => {
                cx.retained.on_trimmed(cx.store, key, base);
                follow_ups.woken.push(key);
            }
            Completion::Purged { .. } => {}
            Completion::Counted(counts) => cx.store.outbox.emit(Effect::Counted(counts)),
            Completion::Unsent => self.leaf.on_saved(),
            Completion::Unplaced { number } => recovery.unplaced.on_saved(&mut cx, number, now),
            Completion::Slice { key, number } => {
                recovery.unplaced.resume(&mut cx, key, number);
                follow_ups.woken.push(key);
            }
            Completion::Copied { key } => recovery.on_page_copied(&mut cx, key),
            Completion::CopyEnded { number } => recovery.copies.on_ended(number),
            Completion::Damage { key } => {
                recovery.healing.on_saved(&mut cx, key);
                follow_ups.woken.push(key);
            }
        }
    }

    /// Enters a change into the index, and notes what follows from it.
    pub(super) fn on_durable(
        &mut self,
        DurableChange { key, record, authored, origin }: DurableChange,
        follow_ups: &mut FollowUps,
        now: Instant,
        stats: &mut Stats,
    ) {
        if let Some(chunk) = authored {
            stats.changes_authored += 1;
            follow_ups.authored.push((record.id.clone(), chunk));
        } else {
            stats.changes_received += 1;
            follow_ups.received[scope_index(record.id.scope())] += 1;
        }

        self.store.on_updated(key, record, origin, now);
        if self.open.on_updated(&self.store, &key) {
            follow_ups.woken.push(key);
        }
    }

    /// Call when the node record is durable. The first time, that releases the requests that have waited for the start.
    fn start(&mut self, now: Instant, stats: &mut Stats) {
        self.store.outbox.emit(Effect::Started);
        if self.store.start() {
            sometimes!("asked before the start", self.waiting() > 0);
            self.recovery.unplaced.wait_for_recovered(now);
            self.recovery.copies.remove_abandoned(&mut self.store);
            for key in self.open.keys() {
                self.advance(key, now, stats);
            }
            self.readers.histories.resume_early::<D>(&mut self.store);
        }
    }

    /// Takes back all pending batches, because the disk is full and has written none of them. Writes resume at `until`.
    pub(crate) fn handle_refused(&mut self, batch: BatchId, until: Instant, now: Instant, stats: &mut Stats) {
        // The refusal of an earlier batch has discarded this one too.
        if !self.store.is_pending(batch) {
            sometimes!("refused in its turn");
            return;
        }

        sometimes!("disk full");
        let ahead_of_storage = self.open.with_pending_writes(&self.store);
        let refused = self.store.on_full(until);
        let mut unanswered_reads = self.discard(refused, &EditError::DiskFull, &ReviewError::DiskFull);

        // The discarded changes have used sequence numbers, which must not name other changes.
        let must_renew = true;
        planted!(self.store.faults(), GenerationKept, let must_renew = false);
        if must_renew {
            self.store.renew_actors();
        }

        // Memory is ahead of storage now, so the affected documents load again. Their reads start over.
        self.open.forget_value_rows();
        for key in &ahead_of_storage {
            self.open.on_refused(&mut self.store, key);
        }
        planted!(self.store.faults(), ReadsLostWhenFull, unanswered_reads.clear());
        sometimes!("read asked again", !unanswered_reads.is_empty());
        for DiscardedRead { key, id, options } in unanswered_reads {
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
    pub(crate) fn handle_storage_failed(&mut self) {
        sometimes!("storage failed");
        let refused = self.store.on_failed();
        for DiscardedRead { id, .. } in self.discard(refused, &EditError::StorageFailed, &ReviewError::StorageFailed) {
            self.store.outbox.event(Event::Read(id, Err(ReadError::Unreadable)));
        }
        for key in self.open.keys() {
            self.fail_waiters(key, &EditError::StorageFailed, &ReviewError::StorageFailed);
        }
        self.readers.histories.resume_early::<D>(&mut self.store);
        self.store.outbox.event(Event::StorageFailed);
    }

    /// Tells each part that its writes are lost. Returns the reads that waited for them, which have no answer yet.
    fn discard(&mut self, refused: Vec<Completion>, error: &EditError, review: &ReviewError) -> Vec<DiscardedRead> {
        self.leaf.roll_back();

        let mut reads = Vec::new();
        let (recovery, mut cx) = self.recovery();
        for done in refused {
            match done {
                Completion::Node => cx.store.outbox.emit(Effect::NodeRefused),
                Completion::Update { .. } | Completion::Removed { .. } | Completion::Unsent => {}
                Completion::Created { documents, .. } => {
                    for document in documents {
                        cx.open.end_creation(&document.key);
                    }
                }
                // It waits for the next batch, because a write of its own would be refused again at once.
                Completion::Counted(_) => cx.store.then(done),
                Completion::Trimmed { .. } => cx.retained.abandon_trim(),
                Completion::Purged { scope, firsts } => cx.retained.save_again(&scope, firsts),
                Completion::Unplaced { number } => recovery.unplaced.on_refused(&mut cx, number),
                Completion::Slice { number, .. } => recovery.unplaced.on_slice_refused(&mut cx, number),
                Completion::Copied { key } => {
                    let rebuild = recovery.take_rebuild(&key);
                    recovery.abandon_rebuild(&mut cx, key, &rebuild);
                }
                Completion::CopyEnded { number } => recovery.copies.on_end_refused(cx.store, number),
                Completion::Damage { .. } => recovery.healing.on_refused(&mut cx),
                Completion::Edit(edit) => cx.store.outbox.event(Event::Edited(edit.id, Err(error.clone()))),
                Completion::Absent { id, .. } => cx.store.outbox.event(Event::Edited(id, Err(error.clone()))),
                Completion::Read { id, key, options, .. } => reads.push(DiscardedRead { key, id, options }),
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

    /// Repairs a row that fails its checksum. A cache is removed, a row that memory has a copy of is written again, and
    /// a change is fetched from peers.
    pub(crate) fn on_damage(&mut self, table: Table, key: &[u8], now: Instant, stats: &mut Stats) {
        if self.store.is_failed() {
            return;
        }

        let document = key.get(..DOC_KEY_BYTES).and_then(DocKey::from_slice);
        match (table, document) {
            (Table::Meta, _) => self.on_damaged_meta(key, now),
            (_, None) => {}
            (Table::Documents, Some(document)) => self.queue_task_if_stored(document, Task::RewriteRecord, now, stats),
            (Table::Changes, Some(document)) => {
                self.start_healing(document);
                self.advance(document, now, stats);
            }
        }
    }

    fn on_damaged_meta(&mut self, key: &[u8], now: Instant) {
        let [snapshot_prefix, _] = SNAPSHOTS;
        if key == TRIMMED {
            // Writes this row again from memory. It holds the greatest index position that was removed.
            self.store.write_removals();
        } else if key.starts_with(snapshot_prefix) {
            // Snapshots and stored values are caches of the log.
            self.store.write(meta_removal(key, &[]));
        } else if key.starts_with(VALUE_PREFIX) {
            if let Some(document) = document_in(key, VALUE_PREFIX) {
                self.open.remove_value(&mut self.store, document);
            }
        } else {
            // Each part ignores the keys of the others.
            self.retained.rewrite(&mut self.store, key, now);
            self.recovery.rewrite(&mut self.store, key);
            self.leaf.rewrite(&mut self.store, key);
        }
    }

    fn start_healing(&mut self, key: DocKey) {
        let (recovery, mut cx) = self.recovery();
        recovery.healing.on_corrupt_log(&mut cx, key);
    }

    /// Passes loaded rows to the part that has asked for them. `complete` is false if the load has stopped at its limit
    /// of bytes.
    pub(crate) fn handle_loaded(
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
            LoadPurpose::Open(key, snapshot, earlier) => {
                let page = LoadedPage { snapshot, earlier, entries: rows, is_last: complete };
                if let Some(decode) = self.open.on_rows_loaded(&self.store, key, load, page) {
                    self.run_job(key, Work::DecodeLog(decode), stats);
                }
                self.advance(key, now, stats);
            }
            LoadPurpose::Page(key) => match self.open.on_page_loaded(&mut self.store, key, load, &rows) {
                Some(update) => self.hand_off(key, Work::Update(update)),
                None => self.advance(key, now, stats),
            },

            // The readers.
            LoadPurpose::History => {
                let trimming = self.retained.trimming();
                let listing = self.readers.histories.on_loaded(&mut self.store, load, rows, complete, trimming);
                if let Some(listing) = listing {
                    self.run_job(listing.key(), Work::History(listing), stats);
                }
            }
            LoadPurpose::VersionSnapshot => self.readers.versions.on_snapshot_loaded::<D>(&mut self.store, load, rows),
            LoadPurpose::Version => {
                let version = self.readers.versions.on_loaded(load, rows, complete);
                self.run_job(version.key(), Work::Version(version), stats);
            }
            LoadPurpose::Serve(number) => {
                let trimming = self.retained.trimming();
                let loaded = LoadedRows { entries: &rows, complete };
                self.readers.responses.on_loaded(&mut self.store, &self.open, number, loaded, trimming, stats);
            }
            LoadPurpose::Ancestors => self.readers.searches.on_loaded::<D>(&mut self.store, load, &rows, complete),

            // Retention and recovery, whose jobs are never small.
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
                let rebuild = recovery.on_rebuild_loaded(&cx, key, now);
                self.hand_off(key, Work::Rebuild(rebuild, OldPage { rows, is_last: complete }));
            }
            LoadPurpose::Kept(key, number) => match self.recovery.unplaced.on_log_loaded(load, number) {
                Some(reader) => self.hand_off(key, Work::ReadKept(number, reader, rows)),
                // The entry is gone, so the requests that have waited for it can go on.
                None => self.advance(key, now, stats),
            },
            LoadPurpose::Scrub => {
                if let Some((key, reading)) = self.recovery.scrub.on_loaded(&rows, complete, now, stats) {
                    self.hand_off(key, Work::Scrub(reading, rows));
                }
            }
        }
    }

    pub(crate) fn handle_load_failed(&mut self, load: LoadId, now: Instant, stats: &mut Stats) {
        let Some(purpose) = self.store.outbox.end_load(load) else { return };
        match purpose {
            LoadPurpose::Page(key) => {
                if self.open.on_page_failed(&key, load) {
                    self.on_unreadable(key, stats);
                }
            }
            LoadPurpose::Open(key, ..) | LoadPurpose::Snapshot(key) | LoadPurpose::Salvage(key) => {
                self.on_unreadable(key, stats);
            }
            LoadPurpose::History => self.readers.histories.on_load_failed(&mut self.store, load),
            LoadPurpose::Version | LoadPurpose::VersionSnapshot => {
                self.readers.versions.on_load_failed(&mut self.store, load)
            }
            LoadPurpose::Serve(number) => self.readers.responses.on_load_failed(number),
            LoadPurpose::Ancestors => self.readers.searches.on_load_failed(&mut self.store, load),
            LoadPurpose::Trim(number) => self.retained.on_trim_load_failed(number),
            LoadPurpose::Rebuild(key) => {
                let rebuild = self.recovery.take_rebuild(&key);
                self.on_rebuilt(key, rebuild, Err(NotRebuilt::Unusable), stats);
            }
            // Without its rows, the log is unusable, and the entry is listed.
            LoadPurpose::Kept(key, number) => {
                self.recovery.unplaced.on_log_loaded(load, number);
                self.on_output(key, JobOutput::KeptRead(number, KeptProgress::Unusable), stats);
                self.advance(key, now, stats);
            }
            LoadPurpose::Scrub => self.recovery.scrub.skip(),
        }
    }

    /// Runs small work at once, and hands other work to the driver.
    pub(super) fn run_job(&mut self, key: DocKey, mut work: Work<D>, stats: &mut Stats) {
        if let Work::Update(update) = &mut work
            && let Some(updated) = update.run_if_quick()
        {
            self.on_output(key, JobOutput::Updated(updated), stats);
        } else if work.is_small() {
            self.on_output(key, work.run(), stats);
        } else {
            self.hand_off(key, work);
        }
    }

    /// Queues a job on a document for the driver.
    pub(super) fn hand_off(&mut self, key: DocKey, work: Work<D>) {
        self.queue_job(Job(Subject::Document(key, work)));
    }

    /// Queues a job for the driver, after the effects that have arisen so far.
    pub(super) fn queue_job(&mut self, job: Job<D>) {
        while let Some(effect) = self.store.outbox.poll_effect() {
            self.outgoing.push_back(Outgoing::Effect(effect));
        }
        self.outgoing.push_back(Outgoing::Job(job));
    }

    /// Takes the result of a job that the driver has run, and advances its documents.
    pub(crate) fn handle_verdict(&mut self, Verdict(subject): Verdict<D>, now: Instant, stats: &mut Stats) {
        match subject {
            Subject::Document(key, output) => {
                self.on_output(key, output, stats);
                planted!(self.store.faults(), VerdictWakesNobody, return);
                self.advance(key, now, stats);
            }
            Subject::Arrivals(arrivals) => self.store_arrivals(*arrivals, now, stats),
        }
    }

    fn on_output(&mut self, key: DocKey, output: JobOutput<D>, stats: &mut Stats) {
        match output {
            JobOutput::Decoded(decoded) => match self.open.on_log_decoded(&mut self.store, key, decoded) {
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
            JobOutput::History(listing, answer) => self.readers.histories.on_decoded(&mut self.store, listing, answer),
            JobOutput::Version(version, answer) => {
                self.readers.versions.on_built(&mut self.store, version, answer, self.retained.trimming())
            }
            JobOutput::Trimmed(number, trimmer) => {
                self.retained.on_trim_page(&mut self.store, &mut self.open, number, trimmer, stats);
            }
            JobOutput::Dropped => {}
            JobOutput::Rebuilt(rebuild, step) => self.on_rebuilt(key, rebuild, step, stats),
            JobOutput::KeptRead(number, progress) => {
                let (recovery, mut cx) = self.recovery();
                recovery.unplaced.on_log_read(&mut cx, key, number, progress);
            }
            JobOutput::Scrubbed { differs } => {
                let (recovery, mut cx) = self.recovery();
                recovery.scrub.on_compared(&mut cx, key, differs);
            }
        }
    }

    /// Continues a rebuild, stores its log, or fails what has waited for it.
    fn on_rebuilt(
        &mut self,
        key: DocKey,
        rebuild: Box<Rebuild<D>>,
        step: Result<RebuildStep, NotRebuilt>,
        stats: &mut Stats,
    ) {
        let Some(id) = self.open.get(&key).map(|open| open.id().clone()) else { return };
        let step = if step.is_ok() && self.store.is_failed() { Err(NotRebuilt::Unusable) } else { step };
        if matches!(step, Ok(RebuildStep::Done(_))) && rebuild.cause.ends_document() {
            self.leaf.forget_unsent(&mut self.store, key, &id);
        }

        let (recovery, mut cx) = self.recovery();
        match step {
            Ok(RebuildStep::Load) => recovery.continue_rebuild(&mut cx, key, rebuild, None),
            Ok(RebuildStep::Copy(page)) => recovery.continue_rebuild(&mut cx, key, rebuild, Some(page)),
            Ok(RebuildStep::Done(new)) => {
                cx.open.end_load(&key);
                recovery.commit_rebuild(&mut cx, key, id, &rebuild, *new);
            }
            Err(why) => {
                recovery.abandon_rebuild(&mut cx, key, &rebuild);
                self.on_unreadable(key, stats);
                if why == NotRebuilt::Damaged {
                    self.start_healing(key);
                }
            }
        }
    }
}

/// Whether `record` is the state between the two changes of an expiry, and `next` completes the second.
///
/// The first change records a time to live of zero, and the second deletes the document. The feed reports
/// only the delete.
fn only_announces_expiry(key: &DocKey, record: &DocumentRecord, next: Option<&Completion>) -> bool {
    let Some(Completion::Update { key: next_key, record: next_record, .. }) = next else { return false };
    next_key == key && next_record.expired && record.deadline().is_some_and(|deadline| deadline.full_ms == 0)
}
