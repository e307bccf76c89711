//! Whether a store may go on, and the damage that it has still to report.
//!
//! Damage arrives as *runs* of consecutive rows. A document's rows are its stored value, its *record* with its name and
//! heads, and its changes.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Mutex, OnceLock};

use bytes::Bytes;
use knot_engine::storage::Table;

use super::index::Run;
use super::lock;
use super::rows::{FIRST_CHANGE, RECORD};
use crate::marks::sometimes;
use crate::storage::error::{StorageError, clone_error};

/// More unreported damaged rows are fatal. The next start finds them all, and has the engine search for what is incomplete.
const DAMAGED_ROWS_MAX: usize = 4_096;

/// A store *ends* with its first I/O failure, with fatal damage, or when it is closed. Later reads and commits fail.
#[derive(Debug, Default)]
pub(super) struct Health {
    failure: OnceLock<io::Error>,
    /// Describes fatal damage.
    damage: OnceLock<String>,
    closed: OnceLock<()>,
    /// Single damaged rows that the engine has not heard of yet.
    damaged_rows: Mutex<BTreeSet<(Table, Bytes)>>,
}

impl Health {
    /// Fails if the store has ended.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        if let Some(damage) = self.damage() {
            return Err(damage);
        }
        if let Some(error) = self.failure.get() {
            return Err(StorageError::Failed(clone_error(error)));
        }
        if self.closed.get().is_some() {
            return Err(StorageError::Closed);
        }
        Ok(())
    }

    /// Runs `work` unless the store has ended. A failure or damage in it ends the store.
    pub(super) fn guard<T>(&self, work: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        self.check()?;
        work().inspect_err(|error| {
            if let StorageError::Failed(error) = error {
                self.failure.get_or_init(|| clone_error(error));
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

    /// Queues damaged rows for the engine: the record and the first change of each run. One change is enough to name
    /// its document, and a value is only a cache.
    pub(super) fn report(&self, runs: &[Run]) {
        if runs.is_empty() {
            return;
        }

        sometimes!("store damage reported");
        let mut damaged = lock(&self.damaged_rows);
        for run in runs {
            let first_change = run.rows.start.max(FIRST_CHANGE);
            for row in [RECORD, first_change] {
                if run.rows.contains(&row) {
                    damaged.insert(run.group.key(row));
                }
            }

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
