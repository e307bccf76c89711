//! Writes and removes stored values. `docs/decisions/stored-values.md` states the laws.
//!
//! A *stored value* is a document's JSON on disk, which spares a read from building the document. It is
//! stored on one of three occasions:
//!
//! | Occasion | Method |
//! |---|---|
//! | with a local edit, if the value is small | `value_after_edit`, then `replace_value` |
//! | with a change that creates the document without opening it | `replica::creations` |
//! | later, at the driver's request, once the document is quiet | `store_value` |
//!
//! Every write of an index record comes with a new value or with the removal of the old one. Batches become durable in
//! order, and a refused batch takes all later ones with it. So a durable value always belongs to the durable index
//! record.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;

use super::Documents;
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
/// A larger value is stored too if it has at most this many times the size of its change, as after a creation.
const VALUE_TO_CHANGE_RATIO_MAX: usize = 2;
/// No value is stored with a change larger than this. Rendering would delay other documents. The value would also
/// double the bytes on disk, only to be outdated by the next edit.
const WITH_CHANGE_BYTES_MAX: usize = 16 << 10;

/// Whether the store holds a value of the document, once all pending batches are durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ValueRow {
    #[default]
    Unknown,
    Absent,
    Current,
}

impl<D: Document> Documents<D> {
    /// Enables stored values. Returns false if they were enabled already.
    pub(crate) fn keep_values(&mut self) -> bool {
        !std::mem::replace(&mut self.keeps_values, true)
    }

    pub(crate) const fn keeps_values(&self) -> bool {
        self.keeps_values
    }

    /// The value after a local edit whose last change is `chunk`, if it is small enough to be stored with it.
    /// `is_recent` says that the document was pushed a moment ago, and so is probably being edited.
    pub(crate) fn value_after_edit(
        &mut self,
        key: &DocKey,
        chunk: &Bytes,
        is_recent: bool,
        stats: &mut Stats,
    ) -> Option<Rendered> {
        if chunk.len() > WITH_CHANGE_BYTES_MAX {
            return None;
        }
        let small_bytes_max = if is_recent { WITH_RECENT_EDIT_BYTES_MAX } else { WITH_EDIT_BYTES_MAX };
        let bytes_max = small_bytes_max.max(chunk.len() * VALUE_TO_CHANGE_RATIO_MAX);

        // A value that was too large last time probably still is.
        let open = self.cache.get(key)?;
        if open.value_bytes > bytes_max {
            return None;
        }

        let value = self.render_if_quick(key, bytes_max, stats)?;
        self.cache.get_mut(key)?.value_bytes = value.json.len();
        (value.json.len() <= bytes_max).then_some(value)
    }

    fn render_if_quick(&mut self, key: &DocKey, bytes_max: usize, stats: &mut Stats) -> Option<Rendered> {
        let content = self.content(key)?;
        if is_slow_to_render(content)? { None } else { self.render(key, bytes_max, stats) }
    }

    /// Adds the document's value to the open batch, without a record. No request waits for that write.
    ///
    /// | Result | The value |
    /// |---|---|
    /// | `None` | is stored already, or cannot be stored now: the content is not ready, or other work waits for it |
    /// | `Some(0)` | is skipped, because it exceeds `bytes_max` or is slow to render; `usize::MAX` lifts both limits |
    /// | `Some(bytes)` | is in the batch, and has this size |
    pub(crate) fn store_value(
        &mut self,
        store: &mut Store,
        key: DocKey,
        bytes_max: usize,
        stats: &mut Stats,
    ) -> Option<usize> {
        let open = self.cache.get_mut(&key)?;
        if open.value_row == ValueRow::Current || !open.is_current() || open.is_awaited() {
            return None;
        }

        // A job may already have rendered the value for a read.
        let rendered = open.rendered.take();
        let content = open.content_mut()?;
        let is_too_slow = bytes_max < usize::MAX && is_slow_to_render(content)?;
        let value = match rendered {
            Some(rendered) => Some(*rendered),
            None if is_too_slow => None,
            None => self.render(&key, bytes_max, stats),
        };

        // A panic during the rendering drops the content.
        let open = self.cache.get_mut(&key)?;
        if !open.is_ready() {
            return None;
        }

        let Some(value) = value.filter(|value| value.json.len() <= bytes_max) else { return Some(0) };
        planted!(store.faults(), ConflictsUnlisted, let value = Rendered { is_conflict_free: true, ..value });
        store.write(value.write(&key, open.record.as_ref()?));
        open.value_row = ValueRow::Current;
        open.value_bytes = value.json.len();
        Some(value.json.len())
    }

    /// Writes the new value, or else removes the old one. Call in the batch that writes `record`.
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
            // The server's own records never have a stored value.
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

    /// Writes the content as JSON. Returns `None` unless the content is ready, and may do so for a value of more than
    /// `bytes_max`.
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

/// Whether rendering would take too long for the engine's task. Returns `None` after a panic.
fn is_slow_to_render<D: Document>(content: &mut D) -> Option<bool> {
    catch_unwind(AssertUnwindSafe(|| content.is_slow(None))).ok()
}
