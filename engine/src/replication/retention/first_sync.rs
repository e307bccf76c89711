//! Remembers across restarts that a node has not synced with its cluster yet.
//!
//! Such a node, a [`Newcomer`], must drop no history, or it would purge documents that the cluster still uses.
//!
//! The engine's module `joining` decides each step, and this module stores it:
//!
//! | Step | Call | After a restart, the node |
//! |---|---|---|
//! | The node starts without knowing a cluster. | `begin` | is still a newcomer, even if it knows members by then |
//! | It meets a peer with other data. | `set_fetching(true)` | tells clients that it still lacks data |
//! | It has synced with its peers. | `set_fetching(false)` | looks for peers with other data again |
//! | It has joined the cluster. | `end` | is an ordinary member |
//!
//! The two middle steps occur as a pair, any number of times.

use serde::{Deserialize, Serialize};

use crate::replication::store::Store;
use crate::replication::store::meta::{FETCHING, NEWCOMER, meta_removal, meta_write};
use crate::replication::store::records::{Corrupt, decode};
use crate::storage::Table;

/// Why a node has not synced yet. Stored: only append variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Newcomer {
    /// It has started without knowing a cluster.
    New,
    /// It was restored from a backup to join a running cluster.
    Replacement,
}

/// The progress of the first sync. Each field has a row of its own, which is absent for `None` or `false`. The keys
/// `NEWCOMER` and `FETCHING` are complete, so the writes append an empty name to them.
#[derive(Debug, Default)]
pub(crate) struct FirstSync {
    newcomer: Option<Newcomer>,
    /// The node has met a peer with other data, and has not fetched all of it.
    is_fetching: bool,
}

impl FirstSync {
    /// Reads a row of [`Table::Meta`], if it is one of these two.
    pub(super) fn recover(&mut self, key: &[u8], value: &[u8]) -> Result<(), Corrupt> {
        match key {
            NEWCOMER => self.newcomer = Some(decode(Table::Meta, value)?),
            FETCHING => self.is_fetching = decode(Table::Meta, value)?,
            _ => {}
        }
        Ok(())
    }

    /// Restores a damaged row from memory. Ignores unrelated keys.
    pub(super) fn rewrite(&mut self, store: &mut Store, key: &[u8]) {
        match key {
            NEWCOMER => {
                store.write(meta_write(key, &[], self.newcomer.as_ref()));
            }
            FETCHING => self.set_fetching(store, self.is_fetching),
            _ => {}
        }
    }

    pub(crate) const fn newcomer(&self) -> Option<Newcomer> {
        self.newcomer
    }

    /// Makes the node a newcomer if it `is_new`, which means that it knows no cluster. Returns whether the first sync
    /// is still to come.
    pub(crate) fn begin(&mut self, store: &mut Store, is_new: bool) -> bool {
        if self.newcomer.is_none() && is_new {
            self.newcomer = Some(Newcomer::New);
            store.write(meta_write(NEWCOMER, &[], self.newcomer.as_ref()));
        }
        self.newcomer.is_some()
    }

    pub(crate) const fn is_fetching(&self) -> bool {
        self.is_fetching
    }

    pub(crate) fn set_fetching(&mut self, store: &mut Store, is_fetching: bool) {
        self.is_fetching = is_fetching;
        if !store.is_failed() {
            store.write(meta_write(FETCHING, &[], is_fetching.then_some(&true)));
        }
    }

    /// Makes the newcomer an ordinary member. The caller has already ended any fetching.
    pub(crate) fn end(&mut self, store: &mut Store) {
        self.newcomer = None;
        if !store.is_failed() {
            store.write(meta_removal(NEWCOMER, &[]));
        }
    }
}
