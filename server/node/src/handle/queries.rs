//! Questions that the engine answers from memory.
//!
//! The engine may change between two queries. To read several facts of one moment, use [`Handle::query`].

use std::sync::Arc;

use knot_engine::documents::{DocumentId, Scope};
use knot_engine::membership::{Member, Record};
use knot_engine::transfer::StoredDocument;
use knot_engine::{Completeness, Damaged, HistoryStatus, Instant, NodeId, Summary, Unplaced};

use super::{Handle, ServerEngine, Stopped};

/// Lookups per call into the driver.
const LOOKUPS_MAX: usize = 512;

impl Handle {
    /// Runs `query` on the driver's task. Keep it short: it blocks the engine.
    pub async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&ServerEngine, Instant) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.channels.look(|engine, now| query(engine, now)).await
    }

    /// This server's member record, with its name, zone and URL.
    pub async fn own_record(&self) -> Result<Arc<Record>, Stopped> {
        self.query(|engine, _| Arc::clone(&engine.me().record)).await
    }

    /// This server's id.
    pub async fn node_id(&self) -> Result<NodeId, Stopped> {
        self.query(|engine, _| engine.me().record.node).await
    }

    /// All members, this server first.
    pub async fn members(&self) -> Result<Vec<Member>, Stopped> {
        self.query(|engine, _| engine.members().collect()).await
    }

    /// The number of the latest update in this server's change feed.
    pub async fn sequence(&self) -> Result<u64, Stopped> {
        self.query(|engine, _| engine.sequence()).await
    }

    /// A document's index entry, also if the document is deleted.
    pub async fn summary(&self, id: DocumentId) -> Result<Option<Summary>, Stopped> {
        self.query(move |engine, _| engine.summary(&id)).await
    }

    /// What the disk holds of a document, for reading it with [`Handle::with_scan`].
    pub async fn stored(&self, id: DocumentId) -> Result<StoredDocument, Stopped> {
        self.query(move |engine, _| engine.stored(&id)).await
    }

    /// The collections of a scope, each with its number of documents.
    pub async fn collections(&self, scope: Scope) -> Result<Vec<(Arc<str>, usize)>, Stopped> {
        self.query(move |engine, _| engine.collections(&scope)).await
    }

    /// Whether this server knows that its cluster may hold data which it lacks.
    pub async fn is_catching_up(&self) -> Result<bool, Stopped> {
        self.query(ServerEngine::is_catching_up).await
    }

    /// What this server may lack of a scope.
    #[doc(hidden)]
    pub async fn completeness(&self, scope: Scope) -> Result<Completeness, Stopped> {
        self.query(move |engine, now| engine.completeness(&scope, now)).await
    }

    /// The state of trimming and purging.
    pub async fn history_status(&self) -> Result<HistoryStatus, Stopped> {
        self.query(ServerEngine::history_status).await
    }

    /// The first unplaced edit with a number above `after`. One at a time, because each can hold a large patch.
    pub async fn next_unplaced(&self, after: u64) -> Result<Option<Unplaced>, Stopped> {
        self.query(move |engine, _| engine.unplaced(after, 1).pop()).await
    }

    /// Up to `limit` damage reports with numbers above `after`.
    pub async fn damaged(&self, after: u64, limit: usize) -> Result<Vec<Damaged>, Stopped> {
        self.query(move |engine, _| engine.damaged(after, limit)).await
    }

    /// Returns the `documents` that are no longer in the index.
    pub async fn purged_among(&self, documents: &[DocumentId]) -> Result<Vec<DocumentId>, Stopped> {
        let mut purged = Vec::new();
        for part in documents.chunks(LOOKUPS_MAX) {
            let mut part = part.to_vec();
            let query = move |engine: &ServerEngine, _| {
                part.retain(|id| engine.summary(id).is_none());
                part
            };
            purged.extend(self.query(query).await?);
        }
        Ok(purged)
    }
}
