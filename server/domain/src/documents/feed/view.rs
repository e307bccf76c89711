//! The documents that a feed shows to one caller.
//!
//! A position is only meaningful under the view that it was taken with: under a wider one the reader lacks earlier
//! documents, and under a narrower one it holds too many. Event ids therefore carry a tag of the view.

use knot_api::changes::ChangesQuery;

use crate::accounts::{Access, Coverage};

/// A hash of a view. A view of everything that the query asks for has none.
pub(super) type Tag = Option<u64>;

/// The readable documents that a query asks for, outside the system collections.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct View {
    documents: Coverage,
    tag: Tag,
}

impl View {
    pub(super) fn new(access: &Access, query: &ChangesQuery) -> Self {
        let asked =
            Coverage::of([(query.collection.as_deref().unwrap_or("*"), &query.prefix)]).intersection(&Coverage::all());
        let documents = access.readable().intersection(&asked);
        if documents.covers(&asked) {
            return Self { documents: asked, tag: None };
        }

        let mut hasher = blake3::Hasher::new();
        for (pattern, prefix) in documents.areas() {
            hasher.update(pattern.as_bytes()).update(&[0]).update(prefix.as_bytes()).update(&[0]);
        }
        let hash = hasher.finalize().as_bytes().first_chunk().copied().map_or(0, u64::from_be_bytes);
        Self { documents, tag: Some(hash) }
    }

    pub(super) fn tag(&self) -> Tag {
        self.tag
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        self.documents.covers(&other.documents)
    }
}
