//! What makes a simulated machine a leaf, and what the checkers see of its disk.

use std::fmt;
use std::sync::Weak;

use bytes::Bytes;
use knot_server::storage::{Storage, StorageError, Table, for_each_row};

use crate::scenario::Scenario;
use crate::servers::HTTP_PORT;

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

/// A leaf's `knot.toml`.
pub(super) fn config(scenario: &Scenario, leaf: usize, origin: usize, token: &str, collections: &[&str]) -> String {
    let (name, origin) = (&scenario.nodes[leaf].name, &scenario.nodes[origin].name);
    format!(
        "[server]\nlisten = '0.0.0.0:{HTTP_PORT}'\nurl = 'http://{name}:{HTTP_PORT}'\n\
         [server.tls]\nuse_tls = false\n[server.accounts]\nargon2_memory_kib = 8\n\
         [server.origin]\nserver = 'http://{origin}:{HTTP_PORT}'\ntoken = '{token}'\ncollections = {collections:?}\n"
    )
}

impl fmt::Debug for Laptop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Laptop").field("config", &self.config).finish_non_exhaustive()
    }
}
