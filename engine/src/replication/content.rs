//! Loads documents and serves their queues.

use bytes::Bytes;

use super::job::{Job, JobOutput, Read, Start, Update, Updated, Verdict, Work};
use super::open::{Content, Origin, Waiter};
use super::rebuild::{Cause, NotRebuilt};
use super::records::{DocKey, DocumentRecord, Snapshot, change_write, changes_from, changes_of};
use super::replica::{Effect, LoadPurpose, Replica};
use super::retained::meta_removal;
use super::stored::{Chunks, Stored};
use crate::api::{EditError, Event, LoadId, ReadError, ReviewError};
use crate::documents::gate::Log;
use crate::documents::{Cut, Document, Quarantine};
use crate::faults::planted;
use crate::identity::ChangeHash;
use crate::sometimes;
use crate::stats::Stats;
use crate::time::Instant;

/// After this many consecutive trials, requests take priority, so remote writes cannot starve them.
const TRIALS_AWAITED_MAX: u8 = 2;

impl<D: Document> Replica<D> {
    pub(super) fn advance(&mut self, key: DocKey, now: Instant, stats: &mut Stats) {
        while self.step(key, now, stats) {}
        self.compact(key, stats);
        while self.step(key, now, stats) {}
        let batches = &self.batches;
        planted!(self.faults, EvictsPending, return self.open.settle(&key, |_| false));
        self.open.settle(&key, |batch| batches.is_pending(batch));
    }

    /// Returns false when idle or blocked.
    fn step(&mut self, key: DocKey, now: Instant, stats: &mut Stats) -> bool {
        let Some(open) = self.open.get_mut(&key) else { return false };
        if open.waiters.is_empty() || matches!(open.content, Content::Absent) {
            open.trials_awaited = 0;
        }
        if !open.is_awaited() {
            return false;
        }
        if self.is_maintenance_due(&key) {
            return self.step_maintenance(key, now);
        }
        let stored = self.index.contains(&key);
        let Some(open) = self.open.get_mut(&key) else { return false };
        if let Some(Waiter::Review { begun: false, .. }) = open.waiters.front() {
            return self.begin_review(key);
        }
        if open.log.is_none() {
            // Maintenance has replaced rows, and the index does not describe them yet.
            if open.batch.is_some_and(|batch| self.batches.is_pending(batch)) {
                return false;
            }
            if open.load.is_none() && stored {
                self.start_load(key);
                return false;
            }
            if open.load.is_some() {
                return false;
            }
            let id = open.id.clone();
            let genesis = D::genesis_hash(&self.genesis(&id));
            if let Some(open) = self.open.get_mut(&key) {
                open.log = Some(Log::new(&genesis));
            }
            return true;
        }
        // Incoming changes wait, because the load can begin only while the whole log is durable.
        if open.wants_content && open.load.is_none() {
            return self.start_content(key);
        }
        if open.trials_awaited < TRIALS_AWAITED_MAX
            && let Some(incoming) = open.incoming.pop_front()
        {
            let bytes = incoming.chunk.len();
            planted!(self.faults, IncomingLeak if incoming.ticket.is_none(), let bytes = 0);
            self.incoming_bytes -= bytes;
            return self.admit(key, incoming, now, stats);
        }
        if open.waiters.is_empty() || open.load.is_some() || !self.started {
            return false;
        }
        let is_held = self.holds_back(key, now);
        let Some(open) = self.open.get_mut(&key) else { return false };
        if is_held {
            // The changes that the replay waits for must not queue behind the request.
            open.trials_awaited = 0;
            return !open.incoming.is_empty();
        }
        match &open.content {
            Content::InJob(_) => false,
            Content::Absent => self.start_content(key),
            Content::Ready(_) if open.unapplied.is_empty() => self.serve_waiter(key, stats),
            Content::Ready(_) => {
                open.trials_awaited = open.trials_awaited.saturating_add(1);
                self.start_trial(key);
                false
            }
        }
    }

    fn start_load(&mut self, key: DocKey) {
        sometimes!("loaded");
        let record = self.index.record(&key);
        let may_have_snapshot = record.is_some_and(|record| self.may_be_cut(&record));
        let is_whole = self.open.get(&key).is_some_and(|open| open.is_whole);
        let load = if may_have_snapshot && !is_whole {
            let needs_earlier = self.open.get(&key).is_some_and(|open| open.start_before.is_some());
            self.load(
                if needs_earlier { Snapshot::all_of(&key) } else { Snapshot::of(&key) },
                LoadPurpose::Snapshot(key),
            )
        } else {
            self.load(changes_of(&key), LoadPurpose::Open(key, None))
        };
        if let Some(open) = self.open.get_mut(&key) {
            open.load = Some(load);
        }
    }

    /// Quarantined changes need the full log.
    pub(super) fn may_be_cut(&self, record: &DocumentRecord) -> bool {
        D::COMPACTS && record.quarantined == 0 && record.changes as usize >= self.compaction.after
    }

    fn snapshot_loaded(&mut self, key: DocKey, entries: &[(Bytes, Bytes)]) {
        let record = self.index.record(&key).filter(|record| self.may_be_cut(record));
        let Some(open) = self.open.get_mut(&key) else { return };
        // A log in memory may have admitted changes that do not follow a later snapshot.
        let before = open.log.as_ref().map(|log| log.start() + 1).or(open.start_before).unwrap_or(usize::MAX);
        let fits = |snapshot: &Snapshot| {
            record.as_ref().is_some_and(|record| snapshot.is_usable::<D>(record))
                && (snapshot.cut.changes() as usize) < before
        };
        let mut usable = Vec::new();
        for entry in entries {
            match Snapshot::read(&key, std::slice::from_ref(entry)).filter(fits) {
                Some(snapshot) => usable.push(Box::new(snapshot)),
                None => open.outdated_snapshots.push(meta_removal(&entry.0, &[])),
            }
        }
        let snapshot = usable.into_iter().max_by_key(|snapshot| snapshot.cut.changes());
        if open.start_before.is_some() {
            open.outdated_snapshots.extend(snapshot.as_ref().map(|snapshot| snapshot.write(&key, 0)));
        }
        let from = snapshot.as_ref().map_or(0, |snapshot| snapshot.cut.changes());
        let load = self.load(changes_from(&key, from), LoadPurpose::Open(key, snapshot));
        if let Some(open) = self.open.get_mut(&key) {
            open.load = Some(load);
        }
    }

    /// Returns true if no load was needed.
    fn start_content(&mut self, key: DocKey) -> bool {
        let Some(open) = self.open.get_mut(&key) else { return false };
        if open.log.as_ref().is_some_and(Log::is_empty) {
            let id = open.id.clone();
            let document = D::new(&self.genesis(&id));
            if let Some(open) = self.open.get_mut(&key) {
                open.content = Content::Ready(document);
            }
            return true;
        }
        // Retried when the pending batch is durable.
        sometimes!("content waits for storage", open.batch.is_some_and(|batch| self.batches.is_pending(batch)));
        if !open.batch.is_some_and(|batch| self.batches.is_pending(batch)) {
            self.start_load(key);
        }
        false
    }

    fn start_trial(&mut self, key: DocKey) {
        sometimes!("tried on content");
        let job = self.update_job(key, None);
        self.effects.extend(job.map(Effect::Verify));
    }

    /// The content must be ready.
    pub(super) fn update_job(&mut self, key: DocKey, cut: Option<Cut>) -> Option<Job<D>> {
        self.last_id += 1;
        let (number, genesis) = (self.last_id, self.genesis(&self.open.get(&key)?.id));
        let open = self.open.get_mut(&key)?;
        let Content::Ready(document) = std::mem::replace(&mut open.content, Content::InJob(number)) else {
            return None;
        };
        let chunks =
            Chunks { trusted: Vec::new(), candidates: open.unapplied.drain(..).map(|(_, chunk)| chunk).collect() };
        let log_len = open.log.as_ref().map_or(0, Log::len);
        let update = Update { genesis, start: Start::Content(document), chunks, log_len, cut };
        Some(Job { number, key, work: Work::Update(update) })
    }

    pub(super) fn run_job(&mut self, job: Job<D>, stats: &mut Stats) {
        if job.is_small() {
            self.on_verdict(job.run(), stats);
        } else {
            self.effects.push_back(Effect::Verify(job));
        }
    }

    pub(crate) fn loaded(
        &mut self,
        load: LoadId,
        entries: Vec<(Bytes, Bytes)>,
        complete: bool,
        now: Instant,
        stats: &mut Stats,
    ) {
        match self.loads.remove(&load) {
            Some(LoadPurpose::Snapshot(key)) => self.snapshot_loaded(key, &entries),
            Some(LoadPurpose::Open(key, snapshot)) => {
                self.read_log(key, load, snapshot, entries, stats);
                self.advance(key, now, stats);
            }
            Some(LoadPurpose::History(id, key, changes)) => self.on_history_loaded((id, key, changes), entries, stats),
            Some(LoadPurpose::VersionSnapshot(version)) => self.load_version(version, &entries),
            Some(LoadPurpose::Version(version)) => self.on_version_loaded(version, entries, complete, stats),
            Some(LoadPurpose::Trim(number)) => self.on_trim_loaded(number, entries),
            Some(LoadPurpose::Salvage(key)) => {
                self.start_rebuild(key, Cause::Damage(Snapshot::read(&key, &entries).map(Box::new)))
            }
            Some(LoadPurpose::Rebuild(key, cause)) => self.on_rebuild_loaded(key, cause, entries),
            Some(LoadPurpose::Scrub(reading)) => self.on_scrub_loaded(reading, (entries, complete), now, stats),
            Some(LoadPurpose::Serve(serve)) => self.served(serve, &entries, complete, stats),
            None => {}
        }
    }

    pub(crate) fn load_failed(&mut self, load: LoadId, stats: &mut Stats) {
        match self.loads.remove(&load) {
            Some(LoadPurpose::Open(key, _) | LoadPurpose::Snapshot(key) | LoadPurpose::Salvage(key)) => {
                self.on_unreadable(key, stats)
            }
            Some(LoadPurpose::History(id, ..)) => self.on_history(id, Err(ReadError::Unreadable)),
            Some(LoadPurpose::Version(version) | LoadPurpose::VersionSnapshot(version)) => {
                self.on_version(version, Err(ReadError::Unreadable))
            }
            Some(LoadPurpose::Trim(_)) => self.abandon_trim(),
            Some(LoadPurpose::Rebuild(key, cause)) => self.on_rebuilt(key, &cause, Err(NotRebuilt::Unusable), stats),
            Some(LoadPurpose::Scrub(_)) => self.skip_scrub(),
            Some(LoadPurpose::Serve(serve)) => self.serves.drop(serve),
            None => {}
        }
    }

    fn read_log(
        &mut self,
        key: DocKey,
        load: LoadId,
        snapshot: Option<Box<Snapshot>>,
        entries: Vec<(Bytes, Bytes)>,
        stats: &mut Stats,
    ) {
        let Some(id) = self.open.get(&key).map(|open| open.id.clone()) else { return };
        let genesis = D::genesis_hash(&self.genesis(&id));
        self.last_id += 1;
        let work = Work::Read(Read { load, entries, snapshot, genesis, faults: self.faults });
        self.run_job(Job { number: self.last_id, key, work }, stats);
    }

    fn on_log_read(&mut self, key: DocKey, snapshot: Option<Box<Snapshot>>, stored: Option<Stored>, stats: &mut Stats) {
        let record = self.index.record(&key);
        let Some(Stored { base, mut changes, headers, log }) = stored else { return self.on_corrupt_log(key, stats) };
        let Some(open) = self.open.get_mut(&key) else { return };
        open.load = None;
        let start = snapshot.as_deref().or(base.as_ref().map(|base| &base.snapshot));
        let known = start.map_or(0, |start| start.cut.changes() as usize) + changes.len();
        let start = match snapshot {
            Some(snapshot) => Start::Snapshot(*snapshot),
            None => Start::Log(start.cloned()),
        };
        if let Some(log) = &open.log {
            // Changes that were appended during the load are in `unapplied`. All others have to be stored.
            let appended = open.unapplied.iter().filter(|(order, _)| *order >= known).count();
            if (known..log.len()).filter(|order| log.quarantined(*order).is_none()).count() > appended {
                return self.on_corrupt_log(key, stats);
            }
        } else {
            // An unloaded log cannot grow, so the count must match the record.
            let is_whole = record.as_ref().is_none_or(|record| record.changes as usize == known);
            let Some(log) = log.filter(|_| is_whole) else {
                if matches!(start, Start::Log(_)) {
                    return self.on_corrupt_log(key, stats);
                }
                // Some changes do not descend from the snapshot.
                open.is_whole = true;
                return self.start_load(key);
            };
            (open.log, open.base, open.record) = (Some(log), base.map(Box::new), record);
            self.apply_review(key, &mut changes, &headers);
        }
        let Some(genesis) = self.open.get(&key).map(|open| self.genesis(&open.id)) else { return };
        let Some(open) = self.open.get_mut(&key) else { return };
        let is_wanted = std::mem::take(&mut open.wants_content) || !open.waiters.is_empty();
        let (true, Some(log)) = (is_wanted, &open.log) else { return };
        let applied = changes.iter().filter(|change| log.quarantined(change.order as usize).is_none());
        let mut chunks = Chunks::of(applied, open.record.as_ref().map_or(0, |record| record.verified));
        planted!(self.faults, ArrivedDuringLoad, open.unapplied.clear());
        let appended = open.unapplied.drain(..).filter(|(order, _)| *order >= known);
        chunks.candidates.extend(appended.map(|(_, chunk)| chunk));
        self.last_id += 1;
        open.content = Content::InJob(self.last_id);
        let update = Update { genesis, start, chunks, log_len: log.len(), cut: None };
        let job = Job { number: self.last_id, key, work: Work::Update(update) };
        sometimes!("trial elsewhere", !job.is_small());
        self.run_job(job, stats);
    }

    pub(super) fn on_verdict(&mut self, Verdict { number, key, found }: Verdict<D>, stats: &mut Stats) {
        match found {
            JobOutput::Updated(updated) => self.on_updated(number, key, updated, stats),
            // Another load may have begun since.
            JobOutput::Read(load, ..) if self.open.get(&key).is_none_or(|open| open.load != Some(load)) => {}
            JobOutput::Read(_, snapshot, stored) => {
                self.on_log_read(key, snapshot, stored.map(|stored| *stored), stats)
            }
            JobOutput::History(id, answer) => self.on_history(id, answer),
            JobOutput::Version(version, answer) => self.on_version(version, answer),
            JobOutput::Trimmed(trimmer) => self.on_trim_page(number, trimmer, stats),
            JobOutput::Scrubbed { differs } => self.on_scrubbed(key, differs),
            JobOutput::Rebuilt(cause, rebuilt) => self.on_rebuilt(key, &cause, *rebuilt, stats),
        }
    }

    fn on_updated(&mut self, number: u64, key: DocKey, updated: Updated<D>, stats: &mut Stats) {
        let Updated { log_len, from_log, outcome, refused, snapshot, compacts } = updated;
        let Some(open) = self.open.get_mut(&key) else { return };
        let is_current = matches!(open.content, Content::InJob(job) if job == number);
        planted!(self.faults, StaleVerdict, let is_current = matches!(open.content, Content::InJob(_)));
        if !is_current {
            sometimes!("verdict too late");
            sometimes!("verdict of an earlier trial", matches!(open.content, Content::InJob(_)));
            return;
        }
        let Ok(trial) = outcome else {
            open.content = Content::Absent;
            // Retry with the full log.
            open.is_whole |= open.log.as_ref().is_some_and(Log::is_cut);
            if from_log {
                self.on_unreadable(key, stats);
            }
            return;
        };
        open.content = Content::Ready(trial.document);
        if let Some(record) = &mut open.record {
            record.verified = u32::try_from(log_len).unwrap_or(u32::MAX);
        }
        if compacts {
            self.compacted(key, snapshot.as_ref(), log_len);
        }
        if !refused.is_empty() {
            // The staged record updates `verified` once it is durable.
            for (chunk, hash, why) in refused {
                self.quarantine(key, hash, why, &chunk, stats);
            }
            return;
        }
        self.index.set_verified(&key, u32::try_from(log_len).unwrap_or(u32::MAX));
    }

    /// The change still counts in heads and roots. Only its own row is marked; descendants are derived on load.
    fn quarantine(&mut self, key: DocKey, hash: ChangeHash, why: Quarantine, chunk: &Bytes, stats: &mut Stats) {
        let Some(open) = self.open.get_mut(&key) else { return };
        let (Some(log), Some(record)) = (&mut open.log, &mut open.record) else { return };
        let Some(order) = log.index_of(&hash) else { return };
        let affected = log.quarantine(order, why);
        if affected.is_empty() {
            return;
        }
        open.unapplied.retain(|(order, _)| !affected.contains(order));
        record.quarantined += u32::try_from(affected.len()).unwrap_or(u32::MAX);
        record.deleted = log.is_deleted();
        record.revived = log.is_revived();
        let (record, document) = (record.clone(), open.id.clone());
        stats.quarantined += affected.len() as u64;
        self.batches.write(change_write(&key, u32::try_from(order).unwrap_or(u32::MAX), Some(why), chunk));
        self.stage(key, record, None, Origin::Repair);
        self.effects.push_back(Effect::Event(Event::Quarantined { document, change: hash, why }));
    }

    /// The rows do not match the record.
    fn on_corrupt_log(&mut self, key: DocKey, stats: &mut Stats) {
        self.on_unreadable(key, stats);
        self.found_damage(key);
    }

    pub(super) fn on_unreadable(&mut self, key: DocKey, stats: &mut Stats) {
        stats.dropped("document unreadable");
        let Some(open) = self.open.get_mut(&key) else { return };
        open.load = None;
        self.postpone_compaction(key);
        self.cancel_tasks(key);
        self.drop_incoming(key);
        self.fail_waiters(key, &EditError::Unreadable, &ReviewError::Unreadable);
    }

    pub(super) fn drop_incoming(&mut self, key: DocKey) {
        for change in self.open.get_mut(&key).map(|open| std::mem::take(&mut open.incoming)).unwrap_or_default() {
            self.incoming_bytes -= change.chunk.len();
            self.delivered(change.ticket, 1, false);
        }
    }

    pub(super) fn fail_waiters(&mut self, key: DocKey, edit: &EditError, review: &ReviewError) {
        let Some(open) = self.open.get_mut(&key) else { return };
        let waiters = std::mem::take(&mut open.waiters);
        self.waiting -= waiters.len();
        for waiter in waiters {
            match waiter {
                Waiter::Edit { id, .. } => self.answer_edit(id, Err(edit.clone())),
                Waiter::Read { id, .. } => self.answer_read(id, Err(ReadError::Unreadable)),
                Waiter::Review { id, .. } => self.answer_review(id, Err(review.clone())),
                Waiter::Place(number) => self.retry_unplaced(number),
                Waiter::Scrub => self.skip_scrub(),
            }
        }
    }

    fn serve_waiter(&mut self, key: DocKey, stats: &mut Stats) -> bool {
        let Some(waiter) = self.open.get_mut(&key).and_then(|open| open.waiters.pop_front()) else { return false };
        self.waiting -= 1;
        planted!(self.faults, WaitersLeak if matches!(waiter, Waiter::Read { .. }), self.waiting += 1);
        match waiter {
            // After a storage failure, memory may hold changes that will never be durable.
            Waiter::Edit { id, .. } if self.failed => self.answer_edit(id, Err(EditError::StorageFailed)),
            Waiter::Read { id, .. } if self.failed => self.answer_read(id, Err(ReadError::Unreadable)),
            Waiter::Review { id, .. } if self.failed => self.answer_review(id, Err(ReviewError::StorageFailed)),
            Waiter::Read { id, .. } if self.index.is_hidden(&key) => self.answer_read(id, Err(ReadError::Unreadable)),
            Waiter::Place(number) if self.failed || self.index.is_hidden(&key) => self.retry_unplaced(number),
            Waiter::Place(number) => self.place(key, number, stats),
            Waiter::Scrub => self.read_for_scrub(key),
            Waiter::Edit { id, request, editor, once, wall } => {
                self.perform_edit(key, id, (*request, editor, once), wall, stats);
            }
            Waiter::Read { id, conflicts } => self.perform_read(key, id, conflicts, stats),
            Waiter::Review { id, review, tried, .. } => self.end_review(key, id, review, &tried),
        }
        true
    }
}
