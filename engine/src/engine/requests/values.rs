//! The engine's interface for stored values. See `docs/decisions/stored-values.md`.

use crate::documents::{Document, DocumentId};
use crate::engine::Engine;
use crate::replication::ValueLocator;
use crate::time::Instant;

impl<D: Document> Engine<D> {
    /// From now on, batches also write and remove the values of documents, as rows under
    /// [`VALUE_PREFIX`](crate::storage::VALUE_PREFIX). A driver may then answer reads from its store:
    ///
    /// 1. Find the document's rows with the [locator](Engine::value_locator).
    /// 2. Decode them with [`StoredValue::read`](crate::StoredValue::read).
    /// 3. Use the value if its sequence number is at most a [`value_sequence`](Engine::value_sequence) of this run.
    /// 4. Otherwise call [`Engine::read`], and later [`Engine::store_value`].
    ///
    /// If the store may hold values, call it before the first [`Engine::poll`]. Until the call, purges leave
    /// values behind.
    pub fn keep_values(&mut self) {
        self.replica.keep_values();
    }

    /// The greatest sequence number of a stored value that may be served. A store is ahead of the engine between a
    /// commit and its report, and a read must not show what a later list would lack.
    ///
    /// `None` without [`Engine::keep_values`], before the start is durable, and after storage has failed.
    #[must_use]
    pub fn value_sequence(&self) -> Option<u64> {
        self.replica.value_sequence()
    }

    /// Finds the rows of a document in the store. The locator changes if an empty node joins a cluster, and is final
    /// once [`Engine::sequence`] is above zero.
    #[must_use]
    pub fn value_locator(&self) -> ValueLocator {
        ValueLocator::new(self.local.record.secret, &self.config.zone)
    }

    /// Stores the value of a document that a read has just loaded, and returns its size. The write does not appear in
    /// the change feed, and no request waits for it.
    ///
    /// Returns `None` and does nothing if the document is not in the cache, is busy or has changed within a second, or
    /// if the disk is full or busy.
    pub fn store_value(&mut self, document: &DocumentId, now: Instant) -> Option<usize> {
        self.store_value_within(document, usize::MAX, now)
    }

    /// Like [`Engine::store_value`], but returns zero for a value of more than `bytes_max`.
    #[doc(hidden)]
    #[inline(never)]
    pub fn store_value_within(&mut self, document: &DocumentId, bytes_max: usize, now: Instant) -> Option<usize> {
        self.replica.store_value(document, bytes_max, now, &mut self.stats)
    }
}
