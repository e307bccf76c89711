//! Decides when a document may have a stored value.
//!
//! A driver serves a stored value without the engine, so the engine must have no reason to refuse or delay a read.
//! Recovery therefore forbids one while damage hides the document, and while requests wait for its replay. Deleted
//! documents and system records have none either.
//!
//! After `keep_values`, a document gets a stored value in three ways: [`creations`](super::creations) or `value_with`
//! supplies it for the batch of a change, or `store_value` adds it later. A peer's change that may need a correction
//! only removes the stored value, so the next read goes through the engine.

use bytes::Bytes;

use super::Replica;
use crate::config::RECENT;
use crate::documents::{Document, DocumentId};
use crate::faults::planted;
use crate::replication::store::author::is_system;
use crate::replication::store::records::DocKey;
use crate::replication::store::value::Rendered;
use crate::stats::Stats;
use crate::time::Instant;

/// Where the value that goes with a change can come from.
#[derive(Clone, Copy, Debug)]
pub(super) enum ValueSource {
    /// No value is stored. More changes of the same edit or replay may follow, the content lacks this change, or it is
    /// a peer's and has had no trial.
    Nowhere,
    /// The document's content, which ends with this local change. If the document `is_recent`, it was pushed a moment
    /// ago and will probably change again, so only a smaller value is worth storing.
    Content { is_recent: bool },
}

impl<D: Document> Replica<D> {
    /// Starts to store values.
    pub(crate) fn keep_values(&mut self) {
        if self.open.keep_values() && !self.store.is_failed() {
            // The driver must not serve the values of documents that the start has found damaged.
            let (recovery, mut cx) = self.recovery();
            recovery.healing.remove_values(&mut cx);
        }
    }

    /// Stored values up to this index position may be served. Later ones are not in the index yet.
    pub(crate) fn value_sequence(&self) -> Option<u64> {
        let may_serve = self.open.keeps_values() && self.store.is_started() && !self.store.is_failed();
        may_serve.then(|| self.index().sequence())
    }

    /// Whether no update after `sequence` can have given the document a conflict.
    pub(crate) fn is_plain_after(&self, id: &DocumentId, sequence: u64) -> bool {
        self.store.is_plain_after(id, sequence)
    }

    /// Stores the value of a loaded document that is not being edited. Returns its size, zero if it is too large, or
    /// `None` if nothing can be stored now.
    pub(crate) fn store_value(
        &mut self,
        id: &DocumentId,
        bytes_max: usize,
        now: Instant,
        stats: &mut Stats,
    ) -> Option<usize> {
        let key = self.index().key(id);
        let is_quiet = self.open.is_quiet(&self.store, &key) && !self.store.is_recent(&key, now, RECENT);
        let may_write = self.store.has_room_for_caches() && !self.is_closed;
        if !may_write || !is_quiet || !self.may_have_value(&key) || self.is_maintenance_due(&key) {
            return None;
        }

        let bytes = self.open.store_value(&mut self.store, key, bytes_max, stats);
        self.open.settle(&self.store, &key);
        bytes
    }

    /// The value to store together with `chunk`, if any. Call after `chunk` is appended.
    pub(super) fn value_with(
        &mut self,
        key: &DocKey,
        chunk: &Bytes,
        source: ValueSource,
        stats: &mut Stats,
    ) -> Option<Rendered> {
        if !self.may_have_value(key) {
            return None;
        }

        match source {
            ValueSource::Content { is_recent } => self.open.value_after_edit(key, chunk, is_recent, stats),
            ValueSource::Nowhere => {
                planted!(self.store.faults(), StaleValue, return self.open.render(key, usize::MAX, stats));
                planted!(self.store.faults(), UnverifiedValue, return self.unverified_value(key, chunk));
                None
            }
        }
    }

    /// Whether the open document may have a stored value. A driver serves such a value without the engine, so the
    /// engine must have no reason to refuse or delay a read.
    fn may_have_value(&self, key: &DocKey) -> bool {
        let Some(record) = self.open.get(key).and_then(|open| open.record()) else { return false };

        // Reads of a hidden document must fail, and those of a document that awaits a replay must wait.
        self.open.keeps_values()
            && !record.deleted
            && !is_system(record.id.collection())
            && !self.index().is_hidden(key)
            && !self.recovery.unplaced.delays_requests(&record.id)
    }

    /// Only for a planted bug: trusts a first change.
    fn unverified_value(&self, key: &DocKey, chunk: &Bytes) -> Option<Rendered> {
        let record = self.open.get(key)?.record().filter(|record| record.changes == 1)?;
        let mut document = D::new(&record.id);
        let _ = document.apply(std::slice::from_ref(chunk));
        Some(Rendered { json: document.value().to_string().into_bytes(), is_conflict_free: true })
    }
}
