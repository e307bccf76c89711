//! What the index in memory tells about documents: summaries, lists and the change feed. No call needs I/O.
//!
//! A sequence number here is an index position, which is also the position in this node's change feed.

use std::sync::Arc;

use crate::api::{ScopeStatus, Summary};
use crate::documents::{Document, DocumentId, Scope};
use crate::engine::Engine;
use crate::faults::planted;
use crate::identity::ChangeHash;

impl<D: Document> Engine<D> {
    /// The index entry of a document, which may be a deleted one.
    #[must_use]
    #[inline(never)]
    pub fn summary(&self, id: &DocumentId) -> Option<Summary> {
        let index = self.replica.index();
        index.summary(&index.key(id))
    }

    /// The document's latest changes, including quarantined ones. `None` for an unknown document.
    #[must_use]
    pub fn heads(&self, document: &DocumentId) -> Option<&[ChangeHash]> {
        let index = self.replica.index();
        index.heads(&index.key(document))
    }

    /// Lists live documents in key order.
    #[must_use]
    #[inline(never)]
    pub fn list(
        &self,
        scope: &Scope,
        collection: &str,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Vec<Summary> {
        self.replica.index().list(scope, collection, prefix, after, limit)
    }

    /// Like [`Engine::list`], with only the key of each document and its [place](crate::ValueLocator::place).
    #[doc(hidden)]
    #[inline(never)]
    pub fn visit_names(
        &self,
        (scope, collection, prefix): (&Scope, &str, &str),
        after: Option<&str>,
        limit: usize,
        visit: &mut dyn FnMut(&str, &[u8; 24]),
    ) {
        for (name, key) in self.replica.index().names(scope, collection, prefix, after).take(limit) {
            visit(name, &key.0);
        }
    }

    /// Like [`Engine::list`], from the greatest key below `before` down.
    #[doc(hidden)]
    #[must_use]
    pub fn list_backwards(
        &self,
        scope: &Scope,
        collection: &str,
        prefix: &str,
        before: Option<&str>,
        limit: usize,
    ) -> Vec<Summary> {
        self.replica.index().list_backwards(scope, collection, prefix, before, limit)
    }

    /// Non-empty collections and their document counts, sorted by name.
    #[must_use]
    pub fn collections(&self, scope: &Scope) -> Vec<(Arc<str>, usize)> {
        self.replica.index().collections(scope)
    }

    /// The document counts and root hash of each scope in the local index.
    #[must_use]
    #[inline(never)]
    pub fn scopes(&self) -> Vec<ScopeStatus> {
        self.replica.index().scopes()
    }

    /// Whether no update after `sequence` can have given the document a conflict. False if that is not known.
    #[doc(hidden)]
    #[must_use]
    pub fn is_plain_after(&self, id: &DocumentId, sequence: u64) -> bool {
        self.replica.is_plain_after(id, sequence)
    }

    /// Documents changed or deleted after `sequence`, in sequence order.
    #[must_use]
    #[inline(never)]
    pub fn changes_since(&self, sequence: u64, limit: usize) -> Vec<Summary> {
        let changes = self.replica.index().changes_since(sequence, limit);
        planted!(self.faults, DeletesUnfed, return changes.into_iter().filter(|change| !change.deleted).collect());
        changes
    }

    /// The live documents among the first `limit` updates after `sequence`. Beyond `all_until`, it skips those with
    /// only one change, which costs almost nothing. Also returns the sequence number of the last of the updates, if
    /// there are that many.
    #[doc(hidden)]
    #[must_use]
    #[inline(never)]
    pub fn edited_since(&self, sequence: u64, all_until: u64, limit: usize) -> (Vec<Summary>, Option<u64>) {
        self.replica.index().edited_since(sequence, all_until, limit)
    }

    /// The sequence numbers above `sequence` at which [`Engine::changes_since`] may report a delete in a collection.
    /// Returns the lowest `limit` of them, in order.
    #[must_use]
    pub fn deletes_since(&self, scope: &Scope, collection: &str, sequence: u64, limit: usize) -> Vec<u64> {
        let index = self.replica.index();
        let tombstones = index.tombstones(scope, &collection.into(), sequence.saturating_add(1)..=u64::MAX, limit);

        // The feed also has deletes without a tombstone, for documents that a purge has removed while they were live.
        let dropped = index.dropped().filter(|summary| {
            summary.sequence > sequence && summary.id.scope() == scope && summary.id.collection() == collection
        });
        let dropped = dropped.map(|summary| summary.sequence).take(limit);

        let mut deletes: Vec<u64> = tombstones.into_iter().map(|(sequence, _)| sequence).chain(dropped).collect();
        deletes.sort_unstable();
        deletes.truncate(limit);
        deletes
    }

    /// The sequence number of the last durable update.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.replica.index().sequence()
    }

    /// Before this sequence number, [`Engine::changes_since`] may lack purged deletes.
    #[must_use]
    pub fn feed_start(&self) -> u64 {
        self.replica.index().feed_start()
    }
}
