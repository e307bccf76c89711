//! Writes and removes stored values. `docs/decisions/stored-values.md` states the laws.
//!
//! Every staged record comes with a new value or with the removal of the old one. Batches become durable in order, and
//! a refused batch takes all later ones with it. So a durable value always belongs to the durable record.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::Documents;
use super::document::State;
use crate::documents::Document;
use crate::faults::planted;
use crate::replication::store::Store;
use crate::replication::store::author::is_system;
use crate::replication::store::records::{DocKey, DocumentRecord};
use crate::replication::store::value::{Rendered, value_removal};
use crate::stats::Stats;

/// An edit stores a value of this size with its change. A larger value waits until the document is quiet.
const WITH_EDIT_BYTES_MAX: usize = 4 << 10;
/// The same for a document that is being edited: its value will soon be outdated, and reads find it in the cache.
const WITH_RECENT_EDIT_BYTES_MAX: usize = 512;
/// A value is also stored with a change of at least this fraction of it, such as a creation.
const CHANGE_SHARE: usize = 2;
/// But not with a larger change. Rendering would delay other documents, and the first edit would turn half of the
/// document's bytes into garbage.
const WITH_CHANGE_BYTES_MAX: usize = 16 << 10;

/// What the store holds once all pending batches are durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ValueRow {
    #[default]
    Unknown,
    Absent,
    Current,
}

impl<D: Document> Documents<D> {
    /// Returns false if they were kept before.
    pub(crate) fn keep_values(&mut self) -> bool {
        !std::mem::replace(&mut self.keeps_values, true)
    }

    pub(crate) const fn keeps_values(&self) -> bool {
        self.keeps_values
    }

    /// The value after a local edit whose last change is `chunk`, if it is small enough to be stored with it.
    pub(crate) fn value_after_edit(
        &mut self,
        key: &DocKey,
        chunk: &Bytes,
        is_recent: bool,
        stats: &mut Stats,
    ) -> Option<Rendered> {
        (chunk.len() <= WITH_CHANGE_BYTES_MAX).then_some(())?;
        let small = if is_recent { WITH_RECENT_EDIT_BYTES_MAX } else { WITH_EDIT_BYTES_MAX };
        let bytes_max = small.max(chunk.len() * CHANGE_SHARE);
        let open = self.cache.get(key).filter(|open| open.value_bytes <= bytes_max)?;
        let is_first = open.record.as_ref().is_some_and(|record| record.changes == 1);
        let value = is_first.then(|| first_value::<D>(chunk)).flatten().or_else(|| {
            let content = self.content(key)?;
            let is_slow = catch_unwind(AssertUnwindSafe(|| content.is_slow(None))).ok()?;
            (!is_slow).then(|| self.render(key, bytes_max, stats))?
        })?;
        self.cache.get_mut(key)?.value_bytes = value.json.len();
        (value.json.len() <= bytes_max).then_some(value)
    }

    /// The value after a peer's change, if that is the document's first one and needs no trial.
    pub(crate) fn value_after_admission(&self, key: &DocKey, chunk: &Bytes) -> Option<Rendered> {
        // A waiter may be a replay, which reads must not overtake.
        let record = self.cache.get(key).filter(|open| open.waiters.is_empty())?.record.as_ref()?;
        let is_due = record.changes == 1 && record.quarantined == 0 && chunk.len() <= WITH_CHANGE_BYTES_MAX;
        is_due.then(|| first_value::<D>(chunk)).flatten()
    }

    /// Adds only a value to the open batch, and returns its size, or zero beyond `bytes_max`. Nothing waits for that
    /// batch.
    pub(crate) fn store_value(
        &mut self,
        store: &mut Store,
        key: DocKey,
        bytes_max: usize,
        stats: &mut Stats,
    ) -> Option<usize> {
        let open = self.cache.get_mut(&key)?;
        (open.value_row != ValueRow::Current && open.unapplied.is_empty() && !open.is_awaited()).then_some(())?;
        let (rendered, content) = (open.rendered.take().map(|rendered| *rendered), open.content_mut()?);
        let is_large = bytes_max < usize::MAX && catch_unwind(AssertUnwindSafe(|| content.is_slow(None))).ok()?;
        let value = rendered.or_else(|| (!is_large).then(|| self.render(&key, bytes_max, stats)).flatten());
        let open = self.cache.get_mut(&key).filter(|open| matches!(open.state(), State::Ready(_)))?;
        let Some(value) = value.filter(|value| value.json.len() <= bytes_max) else { return Some(0) };
        planted!(store.faults(), ConflictsUnlisted, let value = Rendered { is_conflict_free: true, ..value });
        store.write(value.write(&key, open.record.as_ref()?));
        (open.value_row, open.value_bytes) = (ValueRow::Current, value.json.len());
        Some(value.json.len())
    }

    /// Call in the batch that writes `record`.
    pub(super) fn replace_value(
        &mut self,
        store: &mut Store,
        key: DocKey,
        record: &DocumentRecord,
        value: Option<Rendered>,
    ) {
        match (value, self.cache.get_mut(&key)) {
            (Some(value), Some(open)) => {
                planted!(store.faults(), ConflictsUnlisted, let value = Rendered { is_conflict_free: true, ..value });
                store.write(value.write(&key, record));
                open.value_row = ValueRow::Current;
            }
            _ if is_system(record.id.collection()) => {}
            (_, Some(open)) if open.value_row == ValueRow::Absent => {}
            _ => self.remove_value(store, key),
        }
    }

    pub(crate) fn remove_value(&mut self, store: &mut Store, key: DocKey) {
        if !self.keeps_values {
            return;
        }
        store.write(value_removal(&key));
        if let Some(open) = self.cache.get_mut(&key) {
            open.value_row = ValueRow::Absent;
        }
    }

    /// Call when the disk has refused the pending batches. They may have written or removed any value.
    pub(crate) fn forget_value_rows(&mut self) {
        for key in self.cache.keys() {
            if let Some(open) = self.cache.get_mut(&key) {
                open.value_row = ValueRow::Unknown;
            }
        }
    }

    /// `None` unless the content is ready. May be `None` for a value of more than `bytes_max`.
    pub(crate) fn render(&mut self, key: &DocKey, bytes_max: usize, stats: &mut Stats) -> Option<Rendered> {
        let open = self.cache.get_mut(key)?;
        let document = open.content_mut()?;
        let render =
            || Some(Rendered { json: document.json(bytes_max)?, is_conflict_free: document.conflicts().is_empty() });
        let Ok(rendered) = catch_unwind(AssertUnwindSafe(render)) else {
            // The content is undefined after a panic.
            stats.dropped("read panicked");
            open.drop_content();
            return None;
        };
        rendered
    }
}

fn first_value<D: Document>(chunk: &[u8]) -> Option<Rendered> {
    let json = catch_unwind(|| D::first_value_of_intact(chunk)).ok().flatten()?;
    Some(Rendered { json, is_conflict_free: true })
}
