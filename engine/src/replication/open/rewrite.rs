//! The task queue, and the steps with which tasks remove or replace a document's rows.
//!
//! A task starts once it is first in its queue, what it needs is loaded, and its document is quiet. It then uses these
//! steps:
//!
//! | To | Call |
//! |---|---|
//! | remove the document | `clear` and `remove_record`; `on_removed` follows when that is durable |
//! | replace its log | `begin_rewrite` while the new log is built; then `clear`, write the rows and stage the index record |
//! | trim it | `replace_with_base` |
//!
//! An index record's `changes` counts all changes, including the `base.changes` that are trimmed. `open.reset()`
//! discards what is loaded of a document, so that the next request reads its rows again.

use std::collections::VecDeque;

use super::Documents;
use super::queue::Task;
use crate::documents::Document;
use crate::replication::store::Store;
use crate::replication::store::base::Base;
use crate::replication::store::batch::{Completion, RecordRemoval};
use crate::replication::store::records::{DocKey, DocumentRecord, Image};
use crate::storage::Write;

/// Why a log may be removed. No other way removes changes that are not stable.
#[derive(Debug)]
#[must_use]
pub(crate) enum Clearance {
    /// The new log has all its writes.
    Covered,
    /// These rows keep it verbatim, beside the entry of its late edits.
    Kept(Vec<Write>),
    /// A delete has seen what the new log lacks, and the cluster has purged the document.
    Purged,
    /// It is damaged. The new log and the damage report have what can still be read.
    Salvaged,
    /// A leaf may no longer hold the document. These rows list its unsent edits.
    Discarded(Vec<Write>),
}

impl<D: Document> Documents<D> {
    /// Whether no write, load or job of the document is in flight, so that a task may start.
    pub(crate) fn is_quiet(&self, store: &Store, key: &DocKey) -> bool {
        self.cache.get(key).is_some_and(|open| open.is_quiet(store)) && store.is_started()
    }

    /// Whether the first task has what it needs, such as a loaded log. It must still wait until the document is quiet.
    pub(crate) fn is_task_ready(&self, key: &DocKey) -> bool {
        let Some(open) = self.cache.get(key) else { return false };
        open.tasks.front().is_some_and(|task| match task {
            Task::Check | Task::Purge { .. } | Task::Recreate { .. } | Task::PurgeCreator { .. } => open.log.is_some(),
            Task::EndHealing => open.incoming.is_empty(),
            Task::StartTrim { .. }
            | Task::CommitTrim
            | Task::Rebuild(_)
            | Task::RewriteRecord
            | Task::Recompute
            | Task::Discard { .. }
            | Task::Forget { .. } => true,
        })
    }

    pub(crate) fn pop_task(&mut self, key: &DocKey) -> Option<Task> {
        self.cache.get_mut(key)?.tasks.pop_front()
    }

    /// Empties the task queue. Also cancels a compaction that waits for the content.
    pub(crate) fn take_tasks(&mut self, key: &DocKey) -> VecDeque<Task> {
        let Some(open) = self.cache.get_mut(key) else { return VecDeque::new() };
        open.wants_content = false;
        std::mem::take(&mut open.tasks)
    }

    /// Blocks the document until [`Documents::end_load`].
    pub(crate) fn begin_rewrite(&mut self, key: &DocKey) {
        if let Some(open) = self.cache.get_mut(key) {
            open.begin_rewrite();
        }
    }

    /// Removes the document's changes, snapshots and state image. The caller must then stage or remove the record.
    pub(crate) fn clear(&mut self, store: &mut Store, key: DocKey, clearance: Clearance) {
        // The copy and the removal share a batch.
        if let Clearance::Kept(rows) | Clearance::Discarded(rows) = clearance {
            store.extend(rows);
        }

        let record = store.index().record(&key);
        if let Some(record) = &record {
            store.remove_rows(&key, record.base.rows().start..record.changes);
        }

        // Without a record, the length of the log is unknown, so any snapshot or state image may exist.
        let may_have_image = record.as_ref().is_none_or(|record| record.changes > 1 || record.base.changes > 0);
        if D::COMPACTS && may_have_image {
            store.write(Image::removal(&key));
        }
        let log_length = record.map_or(usize::MAX, |record| record.changes as usize);
        store.extend(self.compaction.removals(key, log_length));

        self.drop_orphans(store, &key);
        store.begin_replacing(key);
        if let Some(open) = self.cache.get_mut(&key) {
            open.reset();
            open.tasks.retain(Task::outlasts_rewrite);
        }
    }

    /// Removes the document's record and its stored value.
    pub(crate) fn remove_record(&mut self, store: &mut Store, key: DocKey, removal: RecordRemoval) {
        let batch = store.remove_record(key, removal);
        self.remove_value(store, key);
        if let Some(open) = self.cache.get_mut(&key) {
            open.batch = Some(batch);
        }
    }

    pub(crate) fn on_removed(&mut self, key: &DocKey) {
        self.cache.remove_if_idle(key);
    }

    /// Writes the record again at a new feed position, so that clients read the document again.
    pub(crate) fn rewrite_record(&mut self, store: &mut Store, key: DocKey) {
        let Some(mut record) = store.index().record(&key) else { return };
        record.sequence = store.next_sequence();
        if let Some(open) = self.cache.get_mut(&key) {
            open.reset();
        }
        self.stage(store, key, record);
    }

    /// Replaces the changes before `base` with it. `record` is the durable one, and `image` belongs to `base`.
    pub(crate) fn replace_with_base(
        &mut self,
        store: &mut Store,
        key: DocKey,
        mut record: DocumentRecord,
        base: &Base,
        image: Option<Image>,
    ) {
        // The base snapshot overwrites the rows of the last trimmed changes, so only the rows before it are removed.
        store.remove_rows(&key, record.base.rows().start..base.rank.rows().start);
        store.extend(base.writes(&key));
        let changes_left = (record.changes - base.rank.changes) as usize;
        store.extend(self.compaction.removals_beyond(key, changes_left, record.changes as usize));

        // A document has one state image, which must fit the point where loads begin. In these two cases that is the
        // base snapshot. Otherwise it is probably a later snapshot, whose state image stays.
        let changes_before = (record.changes - record.base.changes) as usize;
        let was_too_short_for_snapshot = changes_before < self.compaction.after;
        let has_only_recent_changes = changes_left <= self.compaction.kept;
        if was_too_short_for_snapshot || has_only_recent_changes {
            store.write(image.map_or_else(|| Image::removal(&key), |image| image.write(&key)));
        }

        record.base = base.rank;
        record.verified = record.verified.max(base.rank.changes);
        store.note_trim();
        let batch = store.write(record.write(&key));
        store.then(Completion::Trimmed { key, base: base.rank });

        // A log in memory stays valid if it begins after the base snapshot.
        let Some(open) = self.cache.get_mut(&key) else { return };
        if open.log.as_ref().is_some_and(|log| log.start() > base.rank.changes as usize) {
            if let Some(record) = &mut open.record {
                record.base = base.rank;
            }
        } else {
            open.reset();
        }
        open.batch = Some(batch);
    }
}
