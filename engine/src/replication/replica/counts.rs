//! Stores what the engine's module `counting` knows.
//!
//! The row with the counts of stored changes is in every batch that has a change, so the two always agree. The table of
//! all runs may be older than the data. It then claims too little, and those counts tell by how much.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Replica;
use crate::documents::Document;
use crate::replication::store::batch::{ChangeCounts, Completion};
use crate::replication::store::meta::{CHANGE_COUNTS, LAST_WRITES, MOVES, RUNS, meta_removal, meta_write};
use crate::replication::store::records::decode;
use crate::storage::{LOST_COMMITS_KEY, Table};

/// The rows as read at a start. A row that does not decode counts as absent.
#[derive(Debug, Default)]
pub(crate) struct CountRows {
    runs: Vec<u8>,
    change_counts: Vec<u8>,
    last_writes: Vec<u8>,
    moves: Vec<u8>,
    /// The store has lost commits, none of them later than this sequence number.
    pub(crate) lost_until: Option<u64>,
}

impl CountRows {
    /// Reads a row of [`Table::Meta`], if it is one of these.
    pub(super) fn recover(&mut self, key: &[u8], value: &[u8]) {
        match key {
            RUNS => self.runs = value.to_vec(),
            CHANGE_COUNTS => self.change_counts = value.to_vec(),
            LAST_WRITES => self.last_writes = value.to_vec(),
            MOVES => self.moves = value.to_vec(),
            LOST_COMMITS_KEY => self.lost_until = Some(value.try_into().map_or(u64::MAX, u64::from_be_bytes)),
            _ => {}
        }
    }

    pub(crate) fn table<T: DeserializeOwned>(&self) -> Option<T> {
        decode(Table::Meta, &self.runs).ok()
    }

    /// The counts of this node's writes to the global scope and to its zone.
    pub(crate) fn written(&self) -> Option<[u64; 2]> {
        self.change_counts().map(|counts| counts.written)
    }

    /// The counts of other servers' changes that the previous run has stored, in the same scopes.
    pub(crate) fn received(&self) -> [u64; 2] {
        self.change_counts().unwrap_or_default().received
    }

    fn change_counts(&self) -> Option<ChangeCounts> {
        decode(Table::Meta, &self.change_counts).ok()
    }

    /// Whether there are rows of an earlier release, which the table of runs replaces.
    pub(crate) const fn has_replaced_rows(&self) -> bool {
        !self.last_writes.is_empty() || !self.moves.is_empty()
    }

    pub(crate) fn last_writes<T: DeserializeOwned>(&self) -> Option<T> {
        decode(Table::Meta, &self.last_writes).ok()
    }

    pub(crate) fn moves<T: DeserializeOwned>(&self) -> Option<T> {
        decode(Table::Meta, &self.moves).ok()
    }
}

impl<D: Document> Replica<D> {
    /// Adds to the stored counts of this node's writes. After the first call, each local change adds one.
    pub(crate) fn count_writes(&mut self, added: [u64; 2]) {
        if !self.store.is_failed() {
            self.store.count_writes(added);
        }
    }

    /// Stores writes of this node that stand for data which no run has counted. An effect reports when they are durable.
    pub(crate) fn count_uncounted_data(&mut self, added: [u64; 2]) {
        if !self.store.is_failed() {
            // A batch adds up its completions when it closes, which it does only if it has a write.
            self.store.count_writes([0; 2]);
            self.store.then(Completion::Counted(added));
        }
    }

    pub(crate) fn save_runs(&mut self, table: &impl Serialize) {
        if !self.store.is_failed() {
            self.store.write(meta_write(RUNS, &[], Some(table)));
        }
    }

    /// Removes the rows of an earlier release that the table of runs has replaced.
    pub(crate) fn remove_replaced_rows(&mut self, rows: &CountRows) {
        for (key, value) in [(LAST_WRITES, &rows.last_writes), (MOVES, &rows.moves)] {
            if !value.is_empty() {
                self.store.write(meta_removal(key, &[]));
            }
        }
    }
}
