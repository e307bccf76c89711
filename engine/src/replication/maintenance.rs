//! Tasks that remove or replace a document's rows.
//!
//! A task runs when the document is quiet: no write, load or job is in flight. Requests and incoming changes wait
//! behind it.

use std::ops::Range;

use super::batch::Completion;
use super::open::Content;
use super::rebuild::Cause;
use super::records::{DocKey, change_key};
use super::replica::{Effect, Replica, Ticket};
use crate::api::{EditError, Etag, Event, ReviewError, Summary};
use crate::documents::{Actor, Document, DocumentId};
use crate::stats::Stats;
use crate::storage::{Table, Write};
use crate::time::Instant;

#[derive(Debug)]
pub(super) enum Task {
    /// Loads the log, which drops the document if it has purged actors.
    Check,
    /// Purges the tombstone if it is still at this index position.
    Purge {
        sequence: u64,
    },
    StartTrim {
        target: u32,
    },
    CommitTrim,
    Rebuild(Cause),
    /// Runs after the incoming changes.
    EndHealing,
    /// Also assigns a new feed position.
    RewriteRecord,
    /// Drops what was derived from the log.
    Recompute,
    Forget {
        ticket: Ticket,
        etag: Option<Etag>,
    },
    Recreate {
        ticket: Ticket,
        creator: Actor,
    },
    PurgeCreator {
        ticket: Ticket,
        creator: Actor,
    },
}

impl Task {
    /// The transfer or delivery that waits for this task.
    const fn ticket(&self) -> Option<Ticket> {
        match self {
            Self::Rebuild(cause) => cause.ticket(),
            Self::Forget { ticket, .. } | Self::Recreate { ticket, .. } | Self::PurgeCreator { ticket, .. } => {
                Some(*ticket)
            }
            Self::Check
            | Self::Purge { .. }
            | Self::StartTrim { .. }
            | Self::CommitTrim
            | Self::EndHealing
            | Self::RewriteRecord
            | Self::Recompute => None,
        }
    }
}

impl<D: Document> Replica<D> {
    pub(super) fn maintain(&mut self, key: DocKey, task: Task, now: Instant, stats: &mut Stats) {
        let Some(id) = self.index.id(&key) else { return };
        self.open.touch(key, &id).tasks.push_back(task);
        self.advance(key, now, stats);
    }

    /// The document need not exist.
    pub(super) fn queue_task(&mut self, id: &DocumentId, task: Task, now: Instant, stats: &mut Stats) {
        let key = self.index.key(id);
        self.open.touch(key, id).tasks.push_back(task);
        self.advance(key, now, stats);
    }

    pub(super) fn is_quiet(&self, key: &DocKey) -> bool {
        self.open.get(key).is_some_and(|open| {
            let is_pending = open.batch.is_some_and(|batch| self.batches.is_pending(batch));
            !is_pending && open.load.is_none() && !matches!(open.content, Content::InJob(_))
        }) && self.started
    }

    pub(super) fn is_maintenance_due(&self, key: &DocKey) -> bool {
        let Some(open) = self.open.get(key) else { return false };
        let is_ready = open.tasks.front().is_some_and(|task| match task {
            Task::Check | Task::Purge { .. } | Task::Recreate { .. } | Task::PurgeCreator { .. } => open.log.is_some(),
            Task::EndHealing => open.incoming.is_empty(),
            Task::StartTrim { .. }
            | Task::CommitTrim
            | Task::Rebuild(_)
            | Task::RewriteRecord
            | Task::Recompute
            | Task::Forget { .. } => true,
        });
        is_ready || self.needs_salvage(key) || self.has_purged_actor(key)
    }

    /// Returns false if blocked.
    pub(super) fn step_maintenance(&mut self, key: DocKey, now: Instant) -> bool {
        if !self.is_quiet(&key) && !self.failed {
            return false;
        }
        if self.failed || self.full_until.is_some_and(|until| now < until) {
            self.cancel_tasks(key);
            if self.is_maintenance_due(&key) {
                let edit = if self.failed { EditError::StorageFailed } else { EditError::DiskFull };
                self.drop_incoming(key);
                self.fail_waiters(key, &edit, &ReviewError::Unreadable);
            }
        } else if self.needs_salvage(&key) {
            self.start_salvage(key);
        } else if self.has_purged_actor(&key) {
            self.drop_purged(key);
        } else {
            self.run_task(key);
        }
        true
    }

    /// Drops a document's tasks. Later rounds, syncs and repairs queue them again.
    pub(super) fn cancel_tasks(&mut self, key: DocKey) {
        let Some(open) = self.open.get_mut(&key) else { return };
        open.wants_content = false;
        let scope = open.id.scope().clone();
        for task in std::mem::take(&mut open.tasks) {
            match task {
                Task::Rebuild(_) | Task::Forget { .. } | Task::Recreate { .. } | Task::PurgeCreator { .. } => {
                    self.delivered(task.ticket(), 1, false);
                }
                Task::CommitTrim => self.abandon_trim(),
                Task::EndHealing => self.retained.want_sync(&scope),
                Task::Check | Task::Purge { .. } | Task::StartTrim { .. } | Task::RewriteRecord | Task::Recompute => {}
            }
        }
    }

    fn run_task(&mut self, key: DocKey) {
        match self.open.get_mut(&key).and_then(|open| open.tasks.pop_front()) {
            None | Some(Task::Check) => {}
            Some(Task::Purge { sequence }) => self.purge_tombstone(key, sequence),
            Some(Task::StartTrim { target }) => self.start_trim(key, target),
            Some(Task::CommitTrim) => self.commit_trim(key),
            Some(Task::Rebuild(cause)) => self.start_rebuild(key, cause),
            Some(Task::EndHealing) => self.end_healing(key),
            Some(Task::RewriteRecord) => self.rewrite_record(key),
            Some(Task::Recompute) => self.recompute(key),
            Some(Task::Forget { ticket, etag }) => self.forget(key, ticket, etag),
            Some(Task::Recreate { ticket, creator }) => self.recreate(key, ticket, &creator),
            Some(Task::PurgeCreator { ticket, creator }) => self.purge_creator(key, ticket, &creator),
        }
    }

    pub(super) fn remove_rows(&mut self, key: &DocKey, rows: Range<u32>) {
        for order in rows {
            self.batches.write(Write { table: Table::Changes, key: change_key(key, order), value: None });
        }
    }

    /// Removes rows and derived state. The caller must then stage or remove the record.
    pub(super) fn clear(&mut self, key: DocKey) {
        let record = self.index.record(&key);
        if let Some(record) = &record {
            self.remove_rows(&key, record.base.rows().start..record.changes);
        }
        self.batches.extend(self.compaction.removals(key, record.map_or(usize::MAX, |record| record.changes as usize)));
        self.forget_marks(&key);
        self.drop_orphans(&key);
        self.trim.take_if(|trim| trim.key == key);
        self.replacing.insert(key);
        if let Some(open) = self.open.get_mut(&key) {
            open.reset();
            open.tasks.retain(|task| matches!(task, Task::Rebuild(_) | Task::EndHealing) || task.ticket().is_some());
        }
    }

    /// The feed reports a purged live document as deleted.
    pub(super) fn remove_record(&mut self, key: DocKey, purged: bool) {
        let mut deleted = None;
        if let Some(summary) = self.index.record(&key).filter(|_| purged).as_ref().map(super::index::summary) {
            self.retained.note_removal(summary.sequence);
            if !summary.deleted {
                self.sequence += 1;
                self.retained.note_removal(self.sequence);
                deleted = Some(Box::new(Summary { deleted: true, revived: false, sequence: self.sequence, ..summary }));
            }
        }
        let batch = self.batches.write(Write { table: Table::Documents, key: key.0.to_vec().into(), value: None });
        self.batches.then(Completion::Removed { key, purged, deleted });
        if let Some(open) = self.open.get_mut(&key) {
            open.batch = Some(batch);
        }
    }

    pub(super) fn on_removed(&mut self, key: DocKey, purged: bool, deleted: Option<Summary>) {
        self.open.remove_if_idle(&key);
        self.replacing.remove(&key);
        self.recent.remove(&key);
        let Some(id) = self.index.id(&key) else { return };
        if purged {
            self.retained.status.purged_documents += 1;
            self.index.purge(&key, deleted.clone());
        } else {
            self.index.remove(&key);
        }
        self.effects.push_back(Effect::Shrunk(id.scope().clone()));
        self.effects.extend(deleted.map(|summary| Effect::Event(Event::Changed(summary))));
    }

    pub(super) fn drop_orphans(&mut self, key: &DocKey) {
        for (_, ticket) in self.orphans.take(key) {
            self.delivered(ticket, 1, false);
        }
    }

    /// Drops old orphans, whose dependencies may be trimmed or purged. Repair refetches them otherwise.
    pub(crate) fn expire_orphans(&mut self) {
        for ticket in self.orphans.expire() {
            self.delivered(Some(ticket), 1, false);
        }
    }
}
