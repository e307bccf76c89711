//! What makes a simulated machine a leaf, and what the checkers see of its disk.
//!
//! The checkers search the raw bytes that a leaf stores for data which it must not hold.

use std::fmt;
use std::sync::Weak;

use bytes::Bytes;
use knot_server::storage::{Storage, StorageError, Table, for_each_row};

/// The state that only the machine of a leaf has.
#[derive(Default)]
pub(super) struct LeafState {
    /// The leaf's `knot.toml`. Without it, the machine is configured as a member.
    pub(super) config: Option<String>,
    /// The values of all rows committed since a checker last took them, one after another.
    pub(super) committed: Vec<u8>,
    /// The store of the latest process. It is gone while that process is down.
    pub(super) storage: Option<Weak<dyn Storage>>,
}

impl LeafState {
    /// All stored values, one after another. Returns `None` while the process is down.
    pub(super) fn rows(&self) -> Option<Vec<u8>> {
        let storage = self.storage.as_ref()?.upgrade()?;
        let mut rows = Vec::new();
        for table in Table::ALL {
            let add = |_, value: Bytes| {
                rows.extend_from_slice(&value);
                Ok::<_, StorageError>(())
            };
            for_each_row(&*storage, (table, Bytes::new(), Bytes::new()), add).ok()?;
        }
        Some(rows)
    }
}

impl fmt::Debug for LeafState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Laptop").field("config", &self.config).finish_non_exhaustive()
    }
}
