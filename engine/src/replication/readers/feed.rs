//! Chooses the documents for a peer that fetches a whole scope in the order of this node's change feed.
//!
//! Documents that were written together are neighbours in the feed and on disk. This node thus reads them with few
//! system calls, and the peer stores them in the same order.
//!
//! The peer names a part of the feed by its index positions. A document that changes meanwhile moves out of its part,
//! so the fetch can miss documents. The comparison of sums that follows it finds those.

use bytes::Bytes;

use crate::documents::Scope;
use crate::marks::upkeep;
use crate::replication::store::index::Index;
use crate::replication::store::records::{DocKey, StoredChange};
use crate::storage::DocumentsQuery;
use crate::wire::hint::{FeedPart, Positions};

/// Hardly any change is smaller, so a window has no room for more documents than this size allows.
const CHANGE_BYTES: usize = 128;
/// One window looks at no more updates than this, most of which can be of the other scope.
const VISITED_MAX: usize = 32 << 10;

/// A peer's request for the next window of a part.
#[derive(Debug)]
pub(crate) struct FeedRequest {
    pub(crate) scope: Scope,
    pub(crate) part: FeedPart,
    pub(crate) bytes_max: usize,
}

/// The documents whose changes are being loaded for one window.
#[derive(Debug)]
pub(super) struct FeedPage {
    /// The documents with their index positions, ascending.
    documents: Vec<(u64, DocKey)>,
    /// Where the part goes on if all of them fit.
    rest: Positions,
}

impl FeedPage {
    /// Also returns the query for the page's changes.
    pub(super) fn new(index: &Index, request: &FeedRequest, window_bytes: usize) -> (Self, DocumentsQuery) {
        let FeedPart { positions: Positions { after, until }, sent_changes } = request.part;
        let until = until.min(index.sequence());
        let after = after.min(until);

        let tag = index.scope_tag(&request.scope);
        let documents_max = window_bytes.div_ceil(CHANGE_BYTES);
        let mut documents = Vec::new();
        let mut rest = Positions { after: until, until };
        let updates = index.keys_after(after).take_while(|(position, _)| *position <= until);
        for (visited, (position, key)) in updates.enumerate() {
            if documents.len() == documents_max || visited == VISITED_MAX {
                rest.after = position - 1;
                break;
            }
            if key.0.starts_with(&tag) {
                documents.push((position, *key));
            }
        }

        let resumes_first = documents.first().is_some_and(|(position, _)| position - 1 == after);
        let skipped_changes = if resumes_first { sent_changes } else { 0 };
        let places = documents.iter().map(|(_, key)| key.0).collect();
        (Self { documents, rest }, DocumentsQuery { places, skipped_changes, bytes_max: window_bytes })
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &DocKey> {
        self.documents.iter().map(|(_, key)| key)
    }

    /// The cursor after a window with all of the page, if the part goes on.
    pub(super) fn cursor_after_all(&self) -> Option<Bytes> {
        let Positions { after, until } = self.rest;
        (after < until).then(|| FeedPart::new(after, until).encode())
    }

    /// The cursor after a window that ends early, with this row.
    pub(super) fn cursor_after(&self, (key, value): &(Bytes, Bytes)) -> Option<Bytes> {
        upkeep!("feed cut within a page");
        let last = StoredChange::read(key, value)?;
        let (position, _) = self.documents.iter().find(|(_, key)| *key == last.key)?;
        let rest = FeedPart::new(position - 1, self.rest.until);
        Some(FeedPart { sent_changes: last.order.saturating_add(1), ..rest }.encode())
    }
}
