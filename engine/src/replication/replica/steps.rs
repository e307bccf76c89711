//! Works through the queues of one document, until all that is left waits for storage or a job.
//!
//! Each step takes the first of these that has work:
//!
//! 1. Maintenance, once the document is quiet: the salvage of a damaged log, the removal of purged actors' changes, or
//!    a queued task such as a trim.
//! 2. An incoming change of a peer, or a waiter. The open document chooses between these two queues.
//!
//! Clients queue edits and reads as waiters, and operators queue reviews of quarantined changes. The replica queues
//! the other waiters for itself.

use super::Replica;
use super::job::Work;
use crate::api::{EditError, Event, ReadError, ReviewError};
use crate::documents::{Document, DocumentId};
use crate::replication::leaf;
use crate::replication::open::prepare::Prepared;
use crate::replication::open::queue::{QueuedEdit, Task, Waiter};
use crate::replication::open::{DocumentStep, RequestStep};
use crate::replication::recovery::RecoveryContext;
use crate::replication::store::records::DocKey;
use crate::stats::Stats;
use crate::time::Instant;

impl<D: Document> Replica<D> {
    /// Processes the document's queues. Call after queueing work, and after a load, write or job has finished.
    pub(super) fn advance(&mut self, key: DocKey, now: Instant, stats: &mut Stats) {
        while self.step(key, now, stats) {}

        // A compaction replaces the older changes in memory with a snapshot. It starts only when nothing else waits,
        // and may need a load, and so further steps.
        if let Some(update) = self.open.compact(&mut self.store, key) {
            self.run_job(key, Work::Update(update), stats);
        }
        while self.step(key, now, stats) {}
        self.open.settle(&self.store, &key);
    }

    /// Queues a task, and advances the document. The document need not exist.
    pub(super) fn queue_task(&mut self, id: &DocumentId, task: Task, now: Instant, stats: &mut Stats) {
        let key = self.index().key(id);
        self.open.push_task(key, id, task);
        self.advance(key, now, stats);
    }

    /// Like [`Replica::queue_task`], but does nothing unless the document is in the index.
    pub(super) fn queue_task_if_stored(&mut self, key: DocKey, task: Task, now: Instant, stats: &mut Stats) {
        let Some(id) = self.index().id(&key) else { return };
        self.open.push_task(key, &id, task);
        self.advance(key, now, stats);
    }

    /// Takes one step. Returns false if the document is idle or blocked.
    fn step(&mut self, key: DocKey, now: Instant, stats: &mut Stats) -> bool {
        if !self.open.begin_step(&key) {
            return false;
        }
        if self.is_maintenance_due(&key) {
            return self.step_maintenance(key, now);
        }
        match self.open.next_step(&mut self.store, key) {
            DocumentStep::Blocked => false,
            DocumentStep::Again => true,
            DocumentStep::Admit(incoming) => self.admit(key, incoming, now, stats),
            DocumentStep::Request => self.step_request(key, now, stats),
        }
    }

    /// Takes one step towards serving the first waiter. Returns false if the document is blocked.
    fn step_request(&mut self, key: DocKey, now: Instant, stats: &mut Stats) -> bool {
        // The request waits in two cases. A new state of the document's damage is being stored, which may unhide it.
        // Or late edits of the document await their replay, so that the content still lacks them.
        let may_be_healed = self.index().is_hidden(&key) && self.recovery.healing.is_saving(&key);
        let (recovery, mut cx) = self.recovery();
        if may_be_healed || recovery.unplaced.must_wait(&mut cx, key, now) {
            // The changes that a replay waits for must not queue behind the request.
            return self.open.yield_to_incoming(&key);
        }

        match self.open.next_request(&mut self.store, key) {
            RequestStep::Blocked => return false,
            RequestStep::Again => {}
            RequestStep::Trial(update) => self.run_job(key, Work::Update(update), stats),
            RequestStep::Serve(waiter, prepared) => self.serve_waiter(key, waiter, prepared, now, stats),
        }
        true
    }

    /// Serves a waiter whose content is ready and current.
    fn serve_waiter(
        &mut self,
        key: DocKey,
        waiter: Waiter,
        prepared: Option<Box<Prepared>>,
        now: Instant,
        stats: &mut Stats,
    ) {
        if !self.may_serve(&key, &waiter) {
            return self.fail_waiter(&waiter, &EditError::StorageFailed, &ReviewError::StorageFailed);
        }

        match waiter {
            Waiter::Edit(queued) => {
                let prepared = self.correct_before_request(key, prepared, now, stats);
                let plan = prepared.and_then(|prepared| prepared.into_plan(queued.id));
                self.perform_edit(key, queued, plan, now, stats);
            }
            Waiter::Read { id, options } => {
                let prepared = self.correct_before_request(key, prepared, now, stats);
                let contents = prepared.and_then(|prepared| prepared.into_contents(id));
                self.open.read(&mut self.store, key, id, options, contents, stats);
            }
            Waiter::Review { id, review, tried, .. } => self.open.end_review(&mut self.store, key, id, review, &tried),
            Waiter::Unplaced(number) => self.replay_unplaced(key, number, now, stats),
            // A replay repeats a late change under another actor, and only the content names the late one. Copy those
            // names out, for a later purge and for the causal tokens that wait for a late change.
            Waiter::NoteReplays => {
                self.open.note_replays(&key);
                self.retained.flag_replays(&mut self.store, &self.open, key);
                self.judge_awaited(key);
            }
            Waiter::Correct => {
                self.correct(key, now, stats);
            }
            // The purge needs the actors of replayed changes from the content, and then goes on as a task.
            Waiter::Purge(sequence) => {
                self.open.note_replays(&key);
                let replayed = Some(self.open.replayed_of_tombstone(&key));
                self.open.append_task(&key, Task::Purge { sequence, replayed });
            }
            // The scrub is a background check that compares the content with the stored log.
            Waiter::Scrub => {
                let (recovery, mut cx) = self.recovery();
                recovery.scrub.read(&mut cx, key, prepared.and_then(|prepared| prepared.into_scrubbed()));
            }
        }
    }

    /// Whether the waiter may use the content. After a storage failure, that may hold changes which will never be
    /// durable, and a hidden document may lack changes.
    fn may_serve(&self, key: &DocKey, waiter: &Waiter) -> bool {
        match waiter {
            // An edit may replace a hidden document, so it checks for damage itself.
            Waiter::Edit(_) | Waiter::Review { .. } => !self.store.is_failed(),
            Waiter::Read { .. } | Waiter::Unplaced(_) | Waiter::NoteReplays | Waiter::Correct | Waiter::Purge(_) => {
                !self.store.is_failed() && !self.index().is_hidden(key)
            }
            Waiter::Scrub => true,
        }
    }

    /// Writes the corrections that are due. Returns what a job has prepared, unless they have outdated it.
    fn correct_before_request(
        &mut self,
        key: DocKey,
        prepared: Option<Box<Prepared>>,
        now: Instant,
        stats: &mut Stats,
    ) -> Option<Box<Prepared>> {
        let is_corrected = self.correct(key, now, stats);
        if is_corrected { None } else { prepared }
    }

    /// Whether a task is ready, or the log needs salvage or has purged actors. The last two run before any task.
    pub(super) fn is_maintenance_due(&self, key: &DocKey) -> bool {
        self.open.is_task_ready(key)
            || self.recovery.healing.needs_salvage(key)
            || self.retained.has_purged_actor(&self.open, key)
    }

    /// Runs the maintenance that is due, once the document is quiet. Returns false if the document is blocked.
    fn step_maintenance(&mut self, key: DocKey, now: Instant) -> bool {
        let is_failed = self.store.is_failed();
        if !self.open.is_quiet(&self.store, &key) && !is_failed {
            return false;
        }
        if is_failed || self.store.is_backing_off(now) {
            self.give_up_maintenance(key);
            return true;
        }

        let (recovery, mut cx) = self.recovery();
        if recovery.healing.needs_salvage(&key) {
            recovery.start_salvage(&mut cx, key);
        } else if cx.retained.has_purged_actor(cx.open, &key) {
            recovery.drop_purged(&mut cx, key);
        } else if let Some(task) = self.open.pop_task(&key) {
            self.run_task(key, task);
        }
        true
    }

    /// Empties the queues that wait for maintenance while the disk takes no writes.
    fn give_up_maintenance(&mut self, key: DocKey) {
        self.cancel_tasks(key);
        if !self.is_maintenance_due(&key) {
            return;
        }

        // The log is damaged or has purged actors, so nothing may build on it.
        self.open.drop_incoming(&mut self.store, &key);
        if self.store.is_failed() {
            self.fail_waiters(key, &EditError::StorageFailed, &ReviewError::Unreadable);
        } else {
            self.answer_while_full(key);
        }
    }

    /// Answers the requests for a document that a full disk cannot rebuild or remove. A tombstone that only waits for
    /// its purge is still readable.
    fn answer_while_full(&mut self, key: DocKey) {
        let is_intact = !self.index().is_hidden(&key);
        let tombstone = self.index().summary(&key).filter(|summary| summary.deleted && is_intact);
        for waiter in self.open.take_waiters(&key) {
            if let Waiter::Read { id, .. } = &waiter
                && let Some(tombstone) = &tombstone
            {
                self.store.outbox.event(Event::Read(*id, Err(ReadError::Gone { etag: tombstone.etag })));
            } else {
                self.fail_waiter(&waiter, &EditError::DiskFull, &ReviewError::DiskFull);
            }
        }
    }

    fn run_task(&mut self, key: DocKey, task: Task) {
        let Self { store, open, retained, recovery, leaf, .. } = self;
        let cx = &mut RecoveryContext { store, open, retained };
        match task {
            // This task only serves to load the log. If a waiting causal token names a change that is not there, the
            // change may have been replayed, so queue `Waiter::NoteReplays`.
            Task::Check => {
                if let Some(durable_changes) = self.judge_awaited(key) {
                    self.open.want_replays(key, durable_changes);
                }
            }
            Task::Purge { sequence, replayed } => {
                cx.retained.purge_tombstone(cx.store, cx.open, key, sequence, replayed);
            }
            Task::StartTrim { target } => cx.retained.start_trim(cx.store, key, target),
            Task::CommitTrim => cx.retained.commit_trim(cx.store, cx.open, key),
            Task::Rebuild(cause) => recovery.start_rebuild(cx, key, cause),
            Task::EndHealing => recovery.healing.end_healing(cx, key),
            Task::RewriteRecord => cx.open.rewrite_record(cx.store, key),
            Task::Recompute => recovery.scrub.recompute(cx, key),
            Task::Forget { ticket, etag } => leaf.forget(cx, recovery, key, ticket, etag),
            Task::Discard { ticket } => leaf.discard(cx, recovery, key, ticket),
            Task::Recreate { ticket, creator } => leaf::recreate(cx, recovery, key, ticket, &creator),
            Task::PurgeCreator { ticket, creator } => leaf::purge_creator(cx, key, ticket, &creator),
        }
    }

    /// Drops a document's tasks. Later rounds, syncs and repairs queue them again.
    fn cancel_tasks(&mut self, key: DocKey) {
        let Some(scope) = self.open.get(&key).map(|open| open.id().scope().clone()) else { return };
        for task in self.open.take_tasks(&key) {
            match task {
                Task::Rebuild(_) | Task::Forget { .. } | Task::Recreate { .. } | Task::PurgeCreator { .. } => {
                    // Tell the transfer or repair that waits for this task.
                    self.store.outbox.fail_item(task.ticket());
                }
                Task::Discard { ticket } => self.leaf.cancel_discard(&mut self.store, ticket),
                Task::CommitTrim => self.retained.abandon_trim(),
                Task::EndHealing => self.retained.want_sync(&scope),
                Task::Check | Task::Purge { .. } | Task::StartTrim { .. } | Task::RewriteRecord | Task::Recompute => {}
            }
        }
    }

    /// Fails everything that waits for the document.
    pub(super) fn on_unreadable(&mut self, key: DocKey, stats: &mut Stats) {
        stats.dropped("document unreadable");
        self.open.end_load(&key);
        self.open.postpone_compaction(key);
        self.cancel_tasks(key);
        self.open.drop_incoming(&mut self.store, &key);
        self.fail_waiters(key, &EditError::Unreadable, &ReviewError::Unreadable);
    }

    pub(super) fn fail_waiters(&mut self, key: DocKey, edit_error: &EditError, review_error: &ReviewError) {
        for waiter in self.open.take_waiters(&key) {
            self.fail_waiter(&waiter, edit_error, review_error);
        }
    }

    /// Answers an edit or a review with the given error, and a read as unreadable.
    fn fail_waiter(&mut self, waiter: &Waiter, edit_error: &EditError, review_error: &ReviewError) {
        let (recovery, mut cx) = self.recovery();
        match *waiter {
            Waiter::Edit(QueuedEdit { id, .. }) => cx.store.outbox.event(Event::Edited(id, Err(edit_error.clone()))),
            Waiter::Read { id, .. } => cx.store.outbox.event(Event::Read(id, Err(ReadError::Unreadable))),
            Waiter::Review { id, .. } => cx.store.outbox.event(Event::Reviewed(id, Err(review_error.clone()))),
            Waiter::Unplaced(number) => recovery.unplaced.retry(&mut cx, number),
            Waiter::NoteReplays | Waiter::Correct | Waiter::Purge(_) => {}
            Waiter::Scrub => recovery.scrub.skip(),
        }
    }
}
