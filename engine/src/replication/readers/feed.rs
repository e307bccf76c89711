//! Chooses the documents for a peer that fetches a whole scope in the order of this node's change feed.
//!
//! Documents that were written together are neighbours in the feed and on disk. This node thus reads them with few
//! system calls, and the peer stores them in the same order.
//!
//! The peer fetches several parts of the feed side by side. A part's first request fixes its index positions, and a
//! cursor carries them to the later ones. A document that changes meanwhile moves out of its part, so the fetch can miss
//! documents. The comparison of sums that follows it finds those.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::documents::Scope;
use crate::marks::upkeep;
use crate::replication::store::index::Index;
use crate::replication::store::records::{DocKey, StoredChange};
use crate::storage::DocumentsQuery;
use crate::wire::hint::FeedPart;

/// Hardly any change is smaller, so a window has no room for more documents than this size allows.
const CHANGE_BYTES: usize = 128;
/// A window skips at most this many documents of the other scope for each that it could hold.
const SKIPPED_PER_DOCUMENT: usize = 16;

/// A peer's request for the next window of a part.
#[derive(Debug)]
pub(crate) struct FeedRequest {
    pub(crate) scope: Scope,
    pub(crate) part: FeedPart,
    /// The `next` of the previous window.
    pub(crate) cursor: Option<Bytes>,
}

/// What is left of a part: the index positions after `after`, up to `until`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Cursor {
    after: u64,
    until: u64,
    /// How many changes of the document at the next position were sent.
    sent_changes: u32,
}

/// The documents whose changes are being loaded for one window.
#[derive(Debug)]
pub(super) struct FeedPage {
    /// The documents with their index positions, ascending.
    documents: Vec<(u64, DocKey)>,
    /// Where the part goes on if all of them fit.
    rest: Cursor,
}

impl FeedPage {
    /// Also returns the query for the page's changes.
    pub(super) fn new(index: &Index, request: &FeedRequest, window_bytes: usize) -> (Self, DocumentsQuery) {
        // Ignoring an invalid cursor only resends changes.
        let given = request.cursor.as_ref().and_then(|cursor| postcard::from_bytes(cursor).ok());
        let cursor = given.unwrap_or_else(|| Cursor::at_start(request.part, index.sequence()));

        let tag = index.scope_tag(&request.scope);
        let documents_max = window_bytes.div_ceil(CHANGE_BYTES);
        let mut documents = Vec::new();
        let mut rest = Cursor { after: cursor.until, sent_changes: 0, ..cursor };
        let updates = index.keys_after(cursor.after).take_while(|(position, _)| *position <= cursor.until);
        for (visited, (position, key)) in updates.enumerate() {
            if documents.len() == documents_max || visited == documents_max * SKIPPED_PER_DOCUMENT {
                rest.after = position - 1;
                break;
            }
            if key.0.starts_with(&tag) {
                documents.push((position, *key));
            }
        }

        let resumes_first = documents.first().is_some_and(|(position, _)| position - 1 == cursor.after);
        let skipped_changes = if resumes_first { cursor.sent_changes } else { 0 };
        let places = documents.iter().map(|(_, key)| key.0).collect();
        (Self { documents, rest }, DocumentsQuery { places, skipped_changes, bytes_max: window_bytes })
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &DocKey> {
        self.documents.iter().map(|(_, key)| key)
    }

    /// The cursor after a window with all of the page, if the part goes on.
    pub(super) fn cursor_after_all(&self) -> Option<Bytes> {
        (self.rest.after < self.rest.until).then(|| self.rest.encode())
    }

    /// The cursor after a window that ends early, with this row.
    pub(super) fn cursor_after(&self, (key, value): &(Bytes, Bytes)) -> Option<Bytes> {
        upkeep!("feed cut within a page");
        let last = StoredChange::read(key, value)?;
        let (position, _) = self.documents.iter().find(|(_, key)| *key == last.key)?;
        Some(Cursor { after: position - 1, sent_changes: last.order.saturating_add(1), ..self.rest }.encode())
    }
}

impl Cursor {
    /// Divides the positions up to `sequence` evenly.
    fn at_start(FeedPart { index, count }: FeedPart, sequence: u64) -> Self {
        let length = sequence.div_ceil(count.max(1).into());
        let after = length.saturating_mul(index.into());
        Self { after, until: after.saturating_add(length), sent_changes: 0 }
    }

    fn encode(&self) -> Bytes {
        // Serialising into memory cannot fail.
        postcard::to_vec(self).unwrap_or_default().into()
    }
}
