//! A store whose disk a test can fill.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use knot_engine::{Query, Write};
use knot_node::storage::{JournaledStorage, Scan, Storage, StorageError};

pub(super) struct FillableStorage {
    inner: JournaledStorage,
    is_full: AtomicBool,
}

impl FillableStorage {
    pub(super) fn open(folder: &Path) -> Self {
        Self { inner: JournaledStorage::open(folder).unwrap(), is_full: AtomicBool::new(false) }
    }

    pub(super) fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }
}

impl Storage for FillableStorage {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(StorageError::Full);
        }
        self.inner.commit(batches)
    }

    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        self.inner.scan(query)
    }

    fn close(&self) -> Result<(), StorageError> {
        self.inner.close()
    }

    fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }

    fn damage(&self) -> Option<StorageError> {
        self.inner.damage()
    }
}
