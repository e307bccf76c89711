//! A store on a disk that a test can fill.

use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use knot_engine::{Query, Write};
use knot_node::storage::{JournaledStorage, Scan, Storage, StorageError};

pub(super) struct FillableStorage {
    inner: JournaledStorage,
    is_full: AtomicBool,
    last_write: Mutex<Option<IsLast>>,
}

/// Recognises the last write that fits on the disk.
type IsLast = fn(&Write) -> bool;

impl FillableStorage {
    pub(super) fn open(folder: &Path) -> Self {
        Self {
            inner: JournaledStorage::open(folder).unwrap(),
            is_full: AtomicBool::new(false),
            last_write: Mutex::default(),
        }
    }

    pub(super) fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    /// Lets the next commit with such a write fill the disk.
    pub(super) fn fill_with(&self, is_last: IsLast) {
        *self.last_write.lock().unwrap() = Some(is_last);
    }
}

impl Storage for FillableStorage {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        if self.is_full() {
            return Err(StorageError::Full);
        }

        let mut writes = batches.iter().copied().flatten();
        if self.last_write.lock().unwrap().take_if(|is_last| writes.any(*is_last)).is_some() {
            self.set_full(true);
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
