//! Tracks the copy of a long old log, which takes several batches.
//!
//! A [rebuild](super::rebuild) stores its entry with the last page of the [old log](super::kept), and copies the other
//! pages before that. Until then, the document still has its rows, and the copied ones belong to no entry. A row under
//! [`COPYING`] therefore names them, so that they can be removed after a crash or a failed rebuild.

use std::collections::BTreeMap;
use std::ops::Range;

use super::kept;
use crate::replication::store::Store;
use crate::replication::store::batch::Completion;
use crate::replication::store::meta::{COPYING, meta_removal, meta_write};
use crate::replication::store::records::{Corrupt, decode};
use crate::storage::Table;

/// The copies that have a row under [`COPYING`], by the numbers of their future entries.
#[derive(Debug, Default)]
pub(crate) struct Copies(BTreeMap<u64, LogCopy>);

#[derive(Debug)]
struct LogCopy {
    /// The log indexes of all rows that it may have written.
    rows: Range<u32>,
    state: CopyState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyState {
    /// Its rebuild is running, or awaits its last batch.
    Running,
    /// Its rows are to be removed.
    Abandoned,
    /// A pending batch removes them.
    Removing,
}

impl Copies {
    /// Reads a stored row. Ignores unrelated keys.
    pub(super) fn recover(&mut self, key: &[u8], value: &[u8]) -> Result<(), Corrupt> {
        if key.starts_with(COPYING) {
            let (number, rows) = decode(Table::Meta, value)?;
            self.0.insert(number, LogCopy { rows, state: CopyState::Abandoned });
        }
        Ok(())
    }

    /// Restores a damaged row from memory. Ignores unrelated keys.
    pub(super) fn rewrite(&self, store: &mut Store, key: &[u8]) {
        if let Some(number) = key.strip_prefix(COPYING).and_then(<[u8]>::last_chunk).copied().map(u64::from_be_bytes) {
            let row = self.0.get(&number).map(|copy| (number, &copy.rows));
            store.write(meta_write(key, &[], row.as_ref()));
        }
    }

    pub(super) fn last_number(&self) -> Option<u64> {
        self.0.keys().next_back().copied()
    }

    /// Keeps the rows of these logs, which have an entry. Release 0.1.3 may have given it the number of a copy.
    pub(super) fn spare(&mut self, numbers: impl Iterator<Item = u64>) {
        for number in numbers {
            self.0.entry(number).and_modify(|copy| copy.rows = 0..0);
        }
    }

    /// Call before writing the first row of a copy.
    pub(super) fn begin(&mut self, store: &mut Store, number: u64, rows: Range<u32>) {
        self.remove_abandoned(store);
        store.write(meta_write(COPYING, &number.to_be_bytes(), Some(&(number, &rows))));
        self.0.insert(number, LogCopy { rows, state: CopyState::Running });
    }

    /// Leaves the rows to the entry that the open batch stores.
    pub(super) fn finish(store: &mut Store, number: u64) {
        store.write(meta_removal(COPYING, &number.to_be_bytes()));
        store.then(Completion::CopyEnded { number });
    }

    pub(super) fn abandon(&mut self, store: &mut Store, number: u64) {
        self.0.entry(number).and_modify(|copy| copy.state = CopyState::Abandoned);
        self.remove_abandoned(store);
    }

    pub(crate) fn remove_abandoned(&mut self, store: &mut Store) {
        if store.is_failed() {
            return;
        }
        for (number, copy) in self.0.iter_mut().filter(|(_, copy)| copy.state == CopyState::Abandoned) {
            store.extend(kept::removals(*number, copy.rows.clone()));
            Self::finish(store, *number);
            copy.state = CopyState::Removing;
        }
    }

    pub(crate) fn on_ended(&mut self, number: u64) {
        self.0.remove(&number);
    }

    /// The disk has refused the batch that ends a copy. A removal would be refused again at once, so it waits for the
    /// next copy or start.
    pub(crate) fn on_end_refused(&mut self, store: &mut Store, number: u64) {
        let Some(copy) = self.0.get_mut(&number) else { return };
        if std::mem::replace(&mut copy.state, CopyState::Abandoned) == CopyState::Running {
            self.remove_abandoned(store);
        }
    }
}
