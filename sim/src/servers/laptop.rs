//! What makes a simulated machine a leaf, and what the checkers see of its disk.

use std::fmt;
use std::sync::Weak;

use bytes::Bytes;
use knot_server::storage::{Storage, StorageError, Table, for_each_row};

#[derive(Default)]
pub(super) struct Laptop {
    /// Replaces a member's `knot.toml`.
    pub(super) config: Option<String>,
    /// The values committed since the last search.
    pub(super) committed: Vec<u8>,
    pub(super) storage: Option<Weak<dyn Storage>>,
}

impl Laptop {
    /// All stored values. `None` while the process is down.
    pub(super) fn rows(&self) -> Option<Vec<u8>> {
        let (storage, mut rows) = (self.storage.as_ref()?.upgrade()?, Vec::new());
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

impl fmt::Debug for Laptop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Laptop").field("config", &self.config).finish_non_exhaustive()
    }
}
