//! The documents of a mirror.

use std::collections::{BTreeMap, btree_map};
use std::fmt;
use std::sync::Arc;

use serde_json::Value;

use crate::error::Error;
use crate::find::KeyedDocument;

/// The result of a query at one moment. Cloning is cheap.
///
/// It leaves out the documents that do not fit `T`, so that one such document cannot stop all readers.
/// [`undecodable`](Self::undecodable) names them.
pub struct MirrorView<T = Value> {
    documents: Arc<BTreeMap<Arc<str>, Arc<Entry<T>>>>,
    undecodable: usize,
    bytes: usize,
    snapshots: u64,
}

/// What a view holds for one key.
pub(super) struct Entry<T> {
    /// The document, or the reason why it does not fit `T`.
    pub(super) document: Result<KeyedDocument<T>, String>,
    /// The sort key, if the mirror holds only the first documents of an order.
    pub(super) rank: Option<String>,
    /// The size of the document's event.
    pub(super) bytes: usize,
}

/// What an event means for one key.
pub(super) struct Update<T> {
    pub(super) key: Arc<str>,
    /// The new entry. `None` removes the document.
    pub(super) entry: Option<Entry<T>>,
}

impl<T> MirrorView<T> {
    /// The document with this key, if it is in the result.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&KeyedDocument<T>> {
        self.documents.get(key)?.document.as_ref().ok()
    }

    /// The documents, in the order of [`first`](crate::MirrorBuilder::first), or else in byte order of their keys.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &KeyedDocument<T>> {
        // Either all entries have a rank or none has, so only one of the two parts below has items.
        let mut ranked: Vec<_> = self.documents.values().take_while(|entry| entry.rank.is_some()).collect();
        ranked.sort_unstable_by_key(|entry| &entry.rank);
        let by_key = if ranked.is_empty() { self.documents.values() } else { btree_map::Values::default() };

        ranked.into_iter().chain(by_key).filter_map(|entry| entry.document.as_ref().ok())
    }

    /// The number of documents.
    #[must_use]
    pub fn len(&self) -> usize {
        self.documents.len() - self.undecodable
    }

    /// Whether there is no document.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The key of each matching document that does not fit `T`, with the reason.
    pub fn undecodable(&self) -> impl Iterator<Item = (&str, &str)> {
        self.documents.iter().filter_map(|(key, entry)| {
            let reason = entry.document.as_ref().err()?;
            Some((&**key, reason.as_str()))
        })
    }

    /// The size that counts against the mirror's [limit](crate::MIRROR_BYTES_MAX).
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of full snapshots that the mirror has taken, starting at 1. Of two views with the same number, the
    /// later one never shows an earlier state of a document.
    #[must_use]
    pub fn snapshots(&self) -> u64 {
        self.snapshots
    }

    /// An empty view for the snapshot with this number.
    pub(super) fn new(snapshots: u64) -> Self {
        Self { documents: Arc::default(), undecodable: 0, bytes: 0, snapshots }
    }

    /// Applies an update, and returns whether the view has changed. After an error, it has not.
    pub(super) fn apply(&mut self, update: Update<T>, bytes_max: usize) -> Result<bool, Error> {
        let Update { key, entry: new } = update;
        let old = self.documents.get(&key).map(Arc::as_ref);
        if old.is_none() && new.is_none() {
            return Ok(false);
        }

        let old_bytes = old.map_or(0, |entry| entry.bytes);
        let new_bytes = new.as_ref().map_or(0, |entry| entry.bytes);
        let bytes = self.bytes - old_bytes + new_bytes;
        if bytes > bytes_max {
            return Err(Error::TooLarge { limit: bytes_max, unit: "bytes" });
        }

        self.bytes = bytes;
        if old.is_some_and(|entry| entry.document.is_err()) {
            self.undecodable -= 1;
        }
        if new.as_ref().is_some_and(|entry| entry.document.is_err()) {
            self.undecodable += 1;
        }

        // This copies the map only if a reader still holds an earlier view.
        let documents = Arc::make_mut(&mut self.documents);
        match new {
            Some(new) => documents.insert(key, Arc::new(new)),
            None => documents.remove(&key),
        };
        Ok(true)
    }
}

impl<T> Clone for MirrorView<T> {
    fn clone(&self) -> Self {
        Self { documents: self.documents.clone(), ..*self }
    }
}

impl<T> fmt::Debug for MirrorView<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MirrorView").field("len", &self.len()).field("bytes", &self.bytes).finish_non_exhaustive()
    }
}
