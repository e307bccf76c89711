//! The documents of a mirror.

use std::collections::BTreeMap;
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
    documents: Arc<BTreeMap<Arc<str>, Arc<Mirrored<T>>>>,
    undecodable: usize,
    bytes: usize,
    snapshots: u64,
}

pub(super) struct Mirrored<T> {
    /// Or why it does not fit `T`.
    pub(super) document: Result<KeyedDocument<T>, String>,
    /// Its place in the order of a window.
    pub(super) rank: Option<String>,
    pub(super) bytes: usize,
}

/// What an event means for one key. `None` removes the document.
pub(super) type Update<T> = (Arc<str>, Option<Mirrored<T>>);

impl<T> MirrorView<T> {
    /// The document with this key, if it is in the result.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&KeyedDocument<T>> {
        self.documents.get(key)?.document.as_ref().ok()
    }

    /// The documents, in the order of [`first`](crate::MirrorBuilder::first), or else in byte order of their keys.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &KeyedDocument<T>> {
        let mut ranked: Vec<_> = self.documents.values().take_while(|held| held.rank.is_some()).collect();
        ranked.sort_unstable_by_key(|held| &held.rank);
        let unranked = ranked.is_empty().then(|| self.documents.values()).into_iter().flatten();
        ranked.into_iter().chain(unranked).filter_map(|held| held.document.as_ref().ok())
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
        self.documents.iter().filter_map(|(key, held)| Some((&**key, held.document.as_ref().err()?.as_str())))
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

    /// Returns whether the view has changed. After an error, it has not.
    pub(super) fn apply(&mut self, (key, new): Update<T>, bytes_max: usize) -> Result<bool, Error> {
        let old = self.documents.get(&key).map(Arc::as_ref);
        if old.is_none() && new.is_none() {
            return Ok(false);
        }
        let weigh =
            |held: Option<&Mirrored<T>>| held.map_or((0, 0), |held| (held.bytes, held.document.is_err().into()));
        let (old_weight, new_weight): ((usize, usize), _) = (weigh(old), weigh(new.as_ref()));
        let bytes = self.bytes - old_weight.0 + new_weight.0;
        if bytes > bytes_max {
            return Err(Error::TooLarge { limit: bytes_max, unit: "bytes" });
        }
        (self.bytes, self.undecodable) = (bytes, self.undecodable - old_weight.1 + new_weight.1);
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
