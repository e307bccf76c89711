//! Shows a server's commits to a checker.

use bytes::Bytes;
use knot_server::storage::{
    DocumentsQuery, JournaledStorage, Place, Query, RowVisitor, Scan, Storage, StorageError, StoreSnapshot, Table,
    ValueLookup, ValueVisitor, Write,
};

/// Passes every call on to the real store.
pub(super) struct WatchedStorage<F> {
    pub(super) storage: JournaledStorage,
    /// Runs before the commit, since a failed commit may still be durable.
    pub(super) on_commit: F,
}

impl<F: Fn(&[Write]) + Send + Sync + 'static> Storage for WatchedStorage<F> {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        for &writes in batches {
            (self.on_commit)(writes);
        }
        self.storage.commit(batches)
    }

    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        self.storage.scan(query)
    }

    fn for_each_document(&self, visit: RowVisitor<'_>) -> Result<(), StorageError> {
        self.storage.for_each_document(visit)
    }

    fn snapshot(&self) -> Result<Box<dyn StoreSnapshot>, StorageError> {
        self.storage.snapshot()
    }

    fn close(&self) -> Result<(), StorageError> {
        self.storage.close()
    }

    fn erase_removed(&self) -> Result<(), StorageError> {
        self.storage.erase_removed()
    }

    fn size_bytes(&self) -> u64 {
        self.storage.size_bytes()
    }

    fn damage(&self) -> Option<StorageError> {
        self.storage.damage()
    }

    fn has_failed(&self) -> bool {
        self.storage.has_failed()
    }

    fn take_damaged(&self) -> Vec<(Table, Bytes)> {
        self.storage.take_damaged()
    }

    fn is_short_of_space(&self) -> bool {
        self.storage.is_short_of_space()
    }

    fn keeps_values(&self) -> bool {
        self.storage.keeps_values()
    }

    fn has_value(&self, place: &Place) -> bool {
        self.storage.has_value(place)
    }

    fn look_up_value(&self, place: &Place, may_block: bool) -> ValueLookup {
        self.storage.look_up_value(place, may_block)
    }

    fn visit_values(&self, places: &[Place], may_block: bool, visit: ValueVisitor<'_>) {
        self.storage.visit_values(places, may_block, visit);
    }

    fn scan_documents(&self, query: &DocumentsQuery) -> Result<Scan, StorageError> {
        self.storage.scan_documents(query)
    }
}
