//! Finds a moment whose writes the leaf and its server have exchanged, also while new ones keep arriving.
//!
//! A leaf that keeps writing is never idle. So it notes which documents were in its backlog at one moment, and waits
//! until each of those has left the backlog once.
//!
//! The [`Backlog`] is the queue of documents that may differ between the leaf and the server.

use std::collections::VecDeque;

use knot_engine::documents::DocumentId;
use tokio::time::Instant;

use super::documents::Backlog;

/// The moment, with the documents that are still to be synced for it.
#[derive(Default)]
pub(super) struct Checkpoint(Option<(Instant, VecDeque<DocumentId>)>);

impl Checkpoint {
    /// Begins to wait for the moment `at`, unless an earlier one is still open. The backlog must have every document
    /// that differed at `at`.
    pub(super) fn begin(&mut self, at: Instant, backlog: &Backlog<'_>) {
        self.0.get_or_insert_with(|| (at, backlog.iter().cloned().collect()));
    }

    /// Returns the moment once its documents are synced. Call it after each batch, before later edits queue them again.
    pub(super) fn take_reached(&mut self, backlog: &Backlog<'_>) -> Option<Instant> {
        let (_, left) = self.0.as_mut()?;
        while left.pop_front_if(|id| !backlog.contains(id)).is_some() {}
        self.0.take_if(|(_, left)| left.is_empty()).map(|(at, _)| at)
    }
}
