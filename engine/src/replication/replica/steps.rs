//! Works through the queues of one document, until all that is left waits for storage or a job.

use std::sync::Arc;

use super::Replica;
use super::job::Work;
use crate::api::{EditError, Event, ReadError, ReviewError};
use crate::documents::{Document, DocumentId};
use crate::replication::leaf;
use crate::replication::open::prepare::Prepared;
use crate::replication::open::queue::{Task, Waiter};
use crate::replication::open::{Request, Step};
use crate::replication::recovery::Context;
use crate::replication::store::records::DocKey;
use crate::stats::Stats;
use crate::time::Instant;

impl<D: Document> Replica<D> {
    /// Processes the document's queues. Call after queueing work, and after a load, write or job has finished.
    pub(super) fn advance(&mut self, key: DocKey, now: Instant, stats: &mut Stats) {
        while self.step(key, now, stats) {}
        if let Some(update) = self.open.compact(&mut self.store, key) {
            self.run_job(key, Work::Update(update), stats);
        }
        while self.step(key, now, stats) {}
        self.open.settle(&self.store, &key);
    }

    /// The document need not exist.
    pub(super) fn queue_task(&mut self, id: &DocumentId, task: Task, now: Instant, stats: &mut Stats) {
        let key = self.index().key(id);
        self.open.push_task(key, id, task);
        self.advance(key, now, stats);
    }

    /// Does nothing unless the document is in the index.
    pub(super) fn maintain(&mut self, key: DocKey, task: Task, now: Instant, stats: &mut Stats) {
        let Some(id) = self.index().id(&key) else { return };
        self.open.push_task(key, &id, task);
        self.advance(key, now, stats);
    }

    /// Returns false when idle or blocked.
    fn step(&mut self, key: DocKey, now: Instant, stats: &mut Stats) -> bool {
        if !self.open.begin_step(&key) {
            return false;
        }
        if self.is_maintenance_due(&key) {
            return self.step_maintenance(key, now);
        }
        match self.open.next_step(&mut self.store, key) {
            Step::Blocked => false,
            Step::Again => true,
            Step::Admit(incoming) => self.admit(key, incoming, now, stats),
            Step::Request => self.step_request(key, now, stats),
        }
    }

    fn step_request(&mut self, key: DocKey, now: Instant, stats: &mut Stats) -> bool {
        let may_be_healed = self.index().is_hidden(&key) && self.recovery.healing.is_saving(&key);
        let (recovery, mut cx) = self.recovery();
        if may_be_healed || recovery.unplaced.holds_back(&mut cx, key, now) {
            // The changes that a replay waits for must not queue behind the request.
            return self.open.yield_to_incoming(&key);
        }
        match self.open.next_request(&mut self.store, key) {
            Request::Blocked => return false,
            Request::Again => {}
            Request::Trial(update) => {
                self.hand_off(key, Work::Update(update));
                return false;
            }
            Request::Serve(waiter, prepared) => self.serve_waiter(key, waiter, prepared, now, stats),
        }
        true
    }

    fn serve_waiter(
        &mut self,
        key: DocKey,
        waiter: Waiter,
        prepared: Option<Box<Prepared>>,
        now: Instant,
        stats: &mut Stats,
    ) {
        let (is_failed, is_hidden) = (self.store.is_failed(), self.index().is_hidden(&key));
        let is_refused = match waiter {
            // After a storage failure, memory may hold changes that will never be durable.
            Waiter::Edit { .. } | Waiter::Review { .. } => is_failed,
            Waiter::Read { .. } | Waiter::Place(_) | Waiter::Replays | Waiter::Correct | Waiter::Purge(_) => {
                is_failed || is_hidden
            }
            Waiter::Scrub => false,
        };
        match waiter {
            _ if is_refused => self.fail_waiter(&waiter, &EditError::StorageFailed, &ReviewError::StorageFailed),
            Waiter::Edit { id, request, options, wall, clock } => {
                let is_corrected = self.correct(key, now, stats);
                let plan = prepared.filter(|_| !is_corrected).and_then(|prepared| prepared.into_plan(id));
                let request = (Arc::unwrap_or_clone(request), options, plan);
                self.perform_edit(key, id, request, (wall, clock, now), stats);
            }
            Waiter::Read { id, options } => {
                let is_corrected = self.correct(key, now, stats);
                let contents = prepared.filter(|_| !is_corrected).and_then(|prepared| prepared.into_contents(id));
                self.open.read(&mut self.store, key, (id, options), contents, stats);
            }
            Waiter::Review { id, review, tried, .. } => self.open.end_review(&mut self.store, key, id, review, &tried),
            Waiter::Place(number) => self.place(key, number, now, stats),
            Waiter::Replays => {
                self.open.note_replays(&key);
                self.retained.flag_replays(&mut self.store, &self.open, key);
                self.judge_awaited(key);
            }
            Waiter::Correct => _ = self.correct(key, now, stats),
            Waiter::Purge(sequence) => {
                self.open.note_replays(&key);
                let replayed = Some(self.open.replayed_of_tombstone(&key));
                self.open.append_task(&key, Task::Purge { sequence, replayed });
            }
            Waiter::Scrub => {
                let (recovery, mut cx) = self.recovery();
                recovery.scrub.read(&mut cx, key, prepared.and_then(|prepared| prepared.into_scrubbed()));
            }
        }
    }

    /// Whether a task is ready, or the log needs salvage or has purged actors. The last two run before any task.
    pub(super) fn is_maintenance_due(&self, key: &DocKey) -> bool {
        self.open.is_task_ready(key)
            || self.recovery.healing.needs_salvage(key)
            || self.retained.has_purged_actor(&self.open, key)
    }

    /// Returns false if blocked.
    fn step_maintenance(&mut self, key: DocKey, now: Instant) -> bool {
        let is_failed = self.store.is_failed();
        if !self.open.is_quiet(&self.store, &key) && !is_failed {
            return false;
        }
        if is_failed || self.store.is_backing_off(now) {
            self.cancel_tasks(key);
            if self.is_maintenance_due(&key) {
                self.open.drop_incoming(&mut self.store, &key);
                if is_failed {
                    self.fail_waiters(key, &EditError::StorageFailed, &ReviewError::Unreadable);
                } else {
                    self.answer_while_full(key);
                }
            }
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

    /// Answers the requests for a document that a full disk cannot rebuild or remove. A tombstone that only waits for
    /// its purge is still readable.
    fn answer_while_full(&mut self, key: DocKey) {
        let is_intact = !self.index().is_hidden(&key);
        let tombstone = self.index().summary(&key).filter(|summary| summary.deleted && is_intact);
        for waiter in self.open.take_waiters(&key) {
            if let (Waiter::Read { id, .. }, Some(tombstone)) = (&waiter, &tombstone) {
                self.store.outbox.event(Event::Read(*id, Err(ReadError::Gone { etag: tombstone.etag })));
            } else {
                self.fail_waiter(&waiter, &EditError::DiskFull, &ReviewError::DiskFull);
            }
        }
    }

    fn run_task(&mut self, key: DocKey, task: Task) {
        let Self { store, open, retained, recovery, leaf, .. } = self;
        let cx = &mut Context { store, open, retained };
        match task {
            Task::Check => {
                if let Some(durable) = self.judge_awaited(key) {
                    self.open.want_replays(key, durable);
                }
            }
            Task::Purge { sequence, replayed } => {
                cx.retained.purge_tombstone(cx.store, cx.open, (key, sequence), replayed);
            }
            Task::StartTrim { target } => cx.retained.start_trim(cx.store, key, target),
            Task::CommitTrim => cx.retained.commit_trim(cx.store, cx.open, key),
            Task::Rebuild(cause) => recovery.start_rebuild(cx, key, cause),
            Task::EndHealing => recovery.healing.end_healing(cx, key),
            Task::RewriteRecord => cx.open.rewrite_record(cx.store, key),
            Task::Recompute => recovery.scrub.recompute(cx, key),
            Task::Forget { ticket, etag } => leaf.forget(cx, recovery, (key, ticket), etag),
            Task::Recreate { ticket, creator } => leaf::recreate(cx, recovery, (key, ticket), &creator),
            Task::PurgeCreator { ticket, creator } => leaf::purge_creator(cx, (key, ticket), &creator),
        }
    }

    /// Drops a document's tasks. Later rounds, syncs and repairs queue them again.
    fn cancel_tasks(&mut self, key: DocKey) {
        let Some(scope) = self.open.get(&key).map(|open| open.id().scope().clone()) else { return };
        for task in self.open.take_tasks(&key) {
            match task {
                Task::Rebuild(_) | Task::Forget { .. } | Task::Recreate { .. } | Task::PurgeCreator { .. } => {
                    self.store.outbox.delivered(task.ticket(), 1, false);
                }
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

    pub(super) fn fail_waiters(&mut self, key: DocKey, edit: &EditError, review: &ReviewError) {
        self.open.take_waiters(&key).iter().for_each(|waiter| self.fail_waiter(waiter, edit, review));
    }

    fn fail_waiter(&mut self, waiter: &Waiter, edit: &EditError, review: &ReviewError) {
        let (recovery, mut cx) = self.recovery();
        match *waiter {
            Waiter::Edit { id, .. } => cx.store.outbox.event(Event::Edited(id, Err(edit.clone()))),
            Waiter::Read { id, .. } => cx.store.outbox.event(Event::Read(id, Err(ReadError::Unreadable))),
            Waiter::Review { id, .. } => cx.store.outbox.event(Event::Reviewed(id, Err(review.clone()))),
            Waiter::Place(number) => recovery.unplaced.retry(&mut cx, number),
            Waiter::Replays | Waiter::Correct | Waiter::Purge(_) => {}
            Waiter::Scrub => recovery.scrub.skip(),
        }
    }
}
