//! A store on a disk that a test can fill.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{EditError, EditOptions, EditRequest, Query, Table, Write};
use knot_node::storage::{JournaledStorage, Scan, Storage, StorageError};
use serde_json::json;
use tempfile::TempDir;

use super::server::{Server, settings};

pub(super) struct FillableStorage {
    inner: JournaledStorage,
    is_full: AtomicBool,
    last_write: Mutex<Option<IsLast>>,
    /// The next change reaches the reserve.
    is_at_reserve: AtomicBool,
    is_short: AtomicBool,
}

/// Recognises the last write that fits on the disk.
type IsLast = fn(&Write) -> bool;

impl FillableStorage {
    pub(super) fn open(folder: &Path) -> Self {
        Self {
            inner: JournaledStorage::open(folder).unwrap(),
            is_full: AtomicBool::new(false),
            last_write: Mutex::default(),
            is_at_reserve: AtomicBool::new(false),
            is_short: AtomicBool::new(false),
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
        let has_change = writes.clone().any(|write| write.table == Table::Changes);
        if has_change && self.is_at_reserve.swap(false, Ordering::Relaxed) {
            self.is_short.store(true, Ordering::Relaxed);
            return Err(StorageError::Full);
        }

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

    fn is_short_of_space(&self) -> bool {
        self.is_short.load(Ordering::Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn the_delete_that_reaches_the_reserve_succeeds() {
    let folder = TempDir::new().unwrap();
    let storage = Arc::new(FillableStorage::open(folder.path()));
    let server = Server::start_on(storage.clone(), folder, settings("alone", "")).await;
    let id = DocumentId::new(Scope::Global, "notes", "a").unwrap();
    let edit = |edit| server.running.handle.edit_with(EditRequest::new(id.clone(), edit), EditOptions::default());
    edit(Edit::Put(json!({"n": 1}))).await.unwrap().unwrap();

    storage.is_at_reserve.store(true, Ordering::Relaxed);
    assert!(edit(Edit::Delete).await.unwrap().unwrap().changed);
    assert_eq!(edit(Edit::Put(json!({"n": 2}))).await.unwrap(), Err(EditError::DiskFull));
}
