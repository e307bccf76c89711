//! Builds a replacement data file.
//!
//! A first start, a salvage of damaged data and a downgrade each fill a new redb file this way.

use std::sync::Arc;

use bytes::Bytes;
use knot_engine::storage::{Table, Write};
use redb::{Builder, Database, StorageBackend};

use super::backend::WatchedFile;
use super::tables::{FileState, Layout, Update};
use crate::storage::error::StorageError;
use crate::storage::store::size_of_write;

/// Rows arrive mostly in key order, so few pages are needed twice.
const CACHE_BYTES: usize = 2 << 20;
const TRANSACTION_BYTES: usize = 1 << 20;

/// A data file that is being filled, in transactions of about [`TRANSACTION_BYTES`].
#[derive(Debug)]
pub(super) struct NewFile {
    database: Database,
    backend: WatchedFile,
    layout: Layout,
    pending: Vec<Write>,
    pending_bytes: usize,
}

impl NewFile {
    pub(super) fn create(file: Arc<dyn StorageBackend>, layout: Layout) -> Result<Self, StorageError> {
        let backend = WatchedFile::new(file);
        let database = backend.run(|| {
            let database = Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(backend.clone())?;
            layout.create(&database)?;
            Ok(database)
        })?;
        Ok(Self { database, backend, layout, pending: Vec::new(), pending_bytes: 0 })
    }

    pub(super) fn insert(&mut self, table: Table, rows: Vec<(Bytes, Bytes)>) -> Result<(), StorageError> {
        for (key, value) in rows {
            self.write(Write { table, key, value: Some(value) })?;
        }
        Ok(())
    }

    pub(super) fn write(&mut self, write: Write) -> Result<(), StorageError> {
        self.pending_bytes += size_of_write(&write);
        self.pending.push(write);
        if self.pending_bytes < TRANSACTION_BYTES { Ok(()) } else { self.flush(None) }
    }

    /// Syncs and closes the file. It takes the journal's key and position from the state of the file that it has
    /// `replaced`, so that the existing journal stays valid.
    pub(super) fn finish(mut self, replaced: Option<FileState>) -> Result<WatchedFile, StorageError> {
        self.flush(replaced)?;
        let Self { database, backend, .. } = self;
        backend.run(|| {
            drop(database);
            Ok(backend.sync_data()?)
        })?;

        // redb reports no failure while it closes.
        backend.check_fault()?;
        Ok(backend)
    }

    fn flush(&mut self, replaced: Option<FileState>) -> Result<(), StorageError> {
        let writes = std::mem::take(&mut self.pending);
        self.pending_bytes = 0;

        self.backend.run(|| {
            let mut update = Update::begin(&self.database, self.layout)?;
            update.write(&writes)?;
            if let Some(FileState { journal_key, applied, .. }) = replaced {
                update.state = FileState { journal_key, applied, ..update.state };
            }
            update.commit().map(drop)
        })
    }
}
