//! A replica on today's engine.

#[path = "replica.rs"]
mod replica;

use bytes::Bytes;
use current_engine as engine;
use engine::documents::Document;

pub(crate) use self::replica::Replica;

impl Replica {
    pub(crate) fn changes(&self) -> &[Bytes] {
        &self.changes
    }

    /// Whether the engine has pruned the state. Only the weight shows that.
    pub(crate) fn is_pruned(&self) -> bool {
        let mut restored = self.document.clone();
        restored.stop_pruning();
        restored.weight() > self.document.weight() * 3 / 2
    }
}
