//! A replica on today's engine.

#[path = "replica.rs"]
mod replica;

use current_engine as engine;
use engine::documents::Document;

pub(crate) use self::replica::Replica;

/// Today's names are the reference.
const RENAMED: [(&str, &str); 0] = [];

impl Replica {
    /// Whether the engine has pruned the state. Only the weight shows that: a lineage restores all overwritten values.
    pub(crate) fn is_pruned(&self) -> bool {
        let mut restored = self.document.clone();
        restored.lineage();
        restored.weight() > self.document.weight() * 3 / 2
    }
}
