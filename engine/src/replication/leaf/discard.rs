//! Lets a leaf give a document up, and list its unsent edits, in one batch.
//!
//! The engine blocks the document and loads its log. A job passes that to the caller's function, which returns rows. No
//! edit can come between those rows and the removal, and no crash either.

use std::fmt;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;

use crate::replication::open::queue::EditLister;
use crate::replication::readers::stored_document::{Scan, StoredDocument};
use crate::storage::{Query, Table, Write};

type ListEdits = dyn Fn(&StoredDocument, Scan<'_>) -> Vec<Write> + Send + Sync + RefUnwindSafe;

/// Decides, without I/O, what a leaf keeps of a document. See [`Transfer::Discard`](super::Transfer::Discard).
#[doc(hidden)]
pub struct Discard(Arc<ListEdits>);

/// A discard whose document is blocked.
#[derive(Debug)]
pub(super) struct BegunDiscard {
    pub(super) discard: Discard,
    pub(super) stored: StoredDocument,
}

impl Discard {
    /// `list` gets the document's last state, and a scan of its log. It returns rows under the caller's own keys.
    pub fn new(list: impl Fn(&StoredDocument, Scan<'_>) -> Vec<Write> + Send + Sync + RefUnwindSafe + 'static) -> Self {
        Self(Arc::new(list))
    }
}

impl EditLister for BegunDiscard {
    fn list(&self, rows: &[(Bytes, Bytes)]) -> Vec<Write> {
        let scan = |query: &Query| {
            let is_wanted = |key: &Bytes| query.table == Table::Changes && (&query.start..&query.end).contains(&key);
            Some(rows.iter().filter(|(key, _)| is_wanted(key)).cloned().collect())
        };
        (self.discard.0)(&self.stored, &scan)
    }
}

impl fmt::Debug for Discard {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Discard")
    }
}
