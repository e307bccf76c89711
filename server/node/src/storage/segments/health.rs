//! Whether a store may go on, and the damage that it has still to report.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Mutex, OnceLock};

use bytes::Bytes;
use knot_engine::storage::Table;

use super::index::Run;
use super::lock;
use super::rows::{FIRST_CHANGE, RECORD};
use crate::storage::error::{StorageError, copy};

/// More unreported damaged rows are fatal. The next start finds them all, and has the engine search for what is incomplete.
const DAMAGED_ROWS_MAX: usize = 4_096;

#[derive(Debug, Default)]
pub(super) struct Health {
    failure: OnceLock<io::Error>,
    damage: OnceLock<String>,
    closed: OnceLock<()>,
    damaged_rows: Mutex<BTreeSet<(Table, Bytes)>>,
}

impl Health {
    pub(super) fn check(&self) -> Result<(), StorageError> {
        if let Some(damage) = self.damage() {
            return Err(damage);
        }
        if let Some(error) = self.failure.get() {
            return Err(StorageError::Failed(copy(error)));
        }
        self.closed.get().map_or(Ok(()), |()| Err(StorageError::Closed))
    }

    /// Runs `work` unless the store has ended. A failure or damage in it ends the store.
    pub(super) fn guard<T>(&self, work: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        self.check()?;
        work().inspect_err(|error| {
            if let StorageError::Failed(error) = error {
                self.failure.get_or_init(|| copy(error));
            } else if let StorageError::Corrupt(why) = error {
                self.damage.get_or_init(|| why.clone());
            }
        })
    }

    pub(super) fn close(&self) {
        self.closed.get_or_init(|| ());
    }

    pub(super) fn damage(&self) -> Option<StorageError> {
        self.damage.get().cloned().map(StorageError::Corrupt)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    /// One change stands for all of its document. A value is only a cache, so nobody needs to hear of it.
    pub(super) fn report(&self, runs: &[Run]) {
        if runs.is_empty() {
            return;
        }
        let mut damaged = lock(&self.damaged_rows);
        for run in runs {
            let rows = [RECORD, run.rows.start.max(FIRST_CHANGE)].into_iter().filter(|row| run.rows.contains(row));
            damaged.extend(rows.map(|row| run.group.key(row)));
            if damaged.len() > DAMAGED_ROWS_MAX {
                self.damage.get_or_init(|| format!("more than {DAMAGED_ROWS_MAX} records do not verify"));
                return;
            }
        }
    }

    pub(super) fn take_damaged(&self) -> Vec<(Table, Bytes)> {
        std::mem::take(&mut *lock(&self.damaged_rows)).into_iter().collect()
    }
}
