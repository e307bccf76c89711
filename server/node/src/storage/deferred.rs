//! Lets a server start on a full disk.
//!
//! The engine stores its start count before serving. On a full disk, the first write to each row of `Table::Meta` waits
//! in memory, and is stored with the first commit that succeeds. After a crash the count repeats, as after a restore,
//! and peers distinguish the runs by boot id.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use knot_engine::storage::{DocumentsQuery, Query, Table, Write};

use super::error::StorageError;
use super::stats::StoreStats;
use super::store::{Place, RowVisitor, Scan, Storage, StoreSnapshot, ValueLookup, ValueVisitor};

/// A store that keeps startup writes in memory while the disk is full.
#[derive(Debug)]
pub struct DeferredStart<S> {
    inner: Arc<S>,
    /// The writes that wait for room. It is `None` after the first successful commit.
    deferred: Mutex<Option<Vec<Write>>>,
}

impl<S: Storage> DeferredStart<S> {
    /// Wraps `inner`. Deferring ends with its first successful commit.
    pub fn new(inner: Arc<S>) -> Self {
        Self { inner, deferred: Mutex::new(Some(Vec::new())) }
    }
}

impl<S: Storage> Storage for DeferredStart<S> {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let mut deferred = self.deferred.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(writes) = &mut *deferred else {
            drop(deferred);
            return self.inner.commit(batches);
        };

        let all: Vec<&[Write]> = std::iter::once(writes.as_slice()).chain(batches.iter().copied()).collect();
        match self.inner.commit(&all) {
            Ok(()) => {
                *deferred = None;
                Ok(())
            }
            Err(StorageError::Full) => {
                let asked = batches.concat();
                if !asked.iter().all(|write| may_defer(write, writes)) {
                    return Err(StorageError::Full);
                }
                writes.extend(asked);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        self.inner.scan(query)
    }

    fn for_each_document(&self, visit: RowVisitor<'_>) -> Result<(), StorageError> {
        self.inner.for_each_document(visit)
    }

    fn snapshot(&self) -> Result<Box<dyn StoreSnapshot>, StorageError> {
        self.inner.snapshot()
    }

    fn close(&self) -> Result<(), StorageError> {
        self.inner.close()
    }

    fn erase_removed(&self) -> Result<(), StorageError> {
        self.inner.erase_removed()
    }

    fn mark_retired(&self) -> Result<(), StorageError> {
        self.inner.mark_retired()
    }

    fn size_bytes(&self) -> u64 {
        self.inner.size_bytes()
    }

    fn damage(&self) -> Option<StorageError> {
        self.inner.damage()
    }

    fn has_failed(&self) -> bool {
        self.inner.has_failed()
    }

    fn take_damaged(&self) -> Vec<(Table, Bytes)> {
        self.inner.take_damaged()
    }

    fn keeps_values(&self) -> bool {
        self.inner.keeps_values()
    }

    fn has_spare_room(&self) -> bool {
        self.inner.has_spare_room()
    }

    fn is_short_of_space(&self) -> bool {
        self.inner.is_short_of_space()
    }

    fn stats(&self) -> Option<StoreStats> {
        self.inner.stats()
    }

    fn request_compaction(&self) -> bool {
        self.inner.request_compaction()
    }

    fn has_value(&self, place: &Place) -> bool {
        self.inner.has_value(place)
    }

    fn look_up_value(&self, place: &Place, may_block: bool) -> ValueLookup {
        self.inner.look_up_value(place, may_block)
    }

    fn visit_values(&self, places: &[Place], may_block: bool, visit: ValueVisitor<'_>) {
        self.inner.visit_values(places, may_block, visit);
    }

    fn scan_documents(&self, query: &DocumentsQuery) -> Result<Scan, StorageError> {
        self.inner.scan_documents(query)
    }
}

/// Only the first write to each meta row may wait in memory. A document is never acknowledged before it is durable.
fn may_defer(write: &Write, deferred: &[Write]) -> bool {
    write.table == Table::Meta && !deferred.iter().any(|known| known.key == write.key)
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Disk, all, put};
    use super::super::{JournaledStorage, RedbStorage};
    use super::*;

    #[test]
    fn a_start_on_a_full_disk_is_recorded_once_there_is_room() {
        let disk = Arc::<Disk>::default();
        let store = RedbStorage::on_backend(disk.clone(), false).expect("opened");
        store.commit(&[&[put(Table::Documents, "d", "1")]]).expect("committed");
        drop(store);
        disk.set(|state| state.full = true);
        let store = RedbStorage::on_backend(disk.clone(), true).expect("it can be read");
        assert_eq!(all(&store, Table::Documents), "d=1");
        let store = DeferredStart::new(Arc::new(store));
        let starts = [put(Table::Meta, "node", "2")];
        store.commit(&[&starts]).expect("kept in memory");
        assert!(matches!(store.commit(&[&starts]), Err(StorageError::Full)), "a record is deferred once");
        let document = [put(Table::Documents, "e", "1")];
        assert!(matches!(store.commit(&[&document]), Err(StorageError::Full)), "documents are never deferred");
        disk.set(|state| state.full = false);
        store.commit(&[&document]).expect("there is room");
        let restarted = RedbStorage::on_backend(disk.after_power_cut(), true).expect("opened");
        assert_eq!(all(&restarted, Table::Meta), "node=2");
        assert_eq!(all(&restarted, Table::Documents), "d=1 e=1");
    }

    #[test]
    fn journal_survives_a_start_on_a_full_disk() {
        let (tree, journal) = (Arc::<Disk>::default(), Arc::<Disk>::default());
        let open = |tree: &Arc<Disk>, journal: &Arc<Disk>| {
            JournaledStorage::on_backends(tree.clone(), journal.clone(), true).expect("it can be read")
        };
        let store = open(&tree, &journal);
        store.commit(&[&[put(Table::Documents, "d", "1")]]).expect("committed");
        let (tree, journal) = (tree.after_power_cut(), journal.after_power_cut());
        drop(store);
        for disk in [&tree, &journal] {
            disk.set(|state| state.full = true);
        }
        let store = open(&tree, &journal);
        assert_eq!(all(&store, Table::Documents), "d=1");
        assert!(matches!(store.commit(&[&[put(Table::Documents, "e", "1")]]), Err(StorageError::Full)));
        for disk in [&tree, &journal] {
            disk.set(|state| state.full = false);
        }
        store.commit(&[&[put(Table::Documents, "e", "1")]]).expect("there is room");
        let store = open(&tree.after_power_cut(), &journal.after_power_cut());
        assert_eq!(all(&store, Table::Documents), "d=1 e=1");
    }
}
