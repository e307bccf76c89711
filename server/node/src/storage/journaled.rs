//! The store of a server, in whichever format its folder has.
//!
//! Format 4 is a folder of *segments*. Formats 2 and 3 are a redb file, the *tree*, behind a journal. Every call goes
//! through a *switch* to the store in use, so that a background migration can replace the tree by segments.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, io};

use bytes::Bytes;
use knot_engine::storage::{DocumentsQuery, Query, Table, Write};
use redb::StorageBackend;

use super::background::BackgroundThread;
use super::error::StorageError;
use super::folder::Folder;
use super::layout::{DataLocation, open_segments};
use super::lock;
use super::migration::{Migration, Switch};
use super::names::FORMAT_VERSION;
use super::segments::{SegmentFolder, SegmentStore};
use super::stats::StoreStats;
use super::store::{Place, RowVisitor, Scan, Storage, StoreSnapshot, ValueLookup, ValueVisitor};
use super::tree::{TreeFiles, TreeStore};
use crate::hooks::Defect;

const MIGRATION_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The store of a server. A commit is one append to a file, and one sync.
///
/// It converts the data of earlier releases in the background. [`downgrade_to`](super::downgrade_to) converts it back.
pub struct JournaledStorage {
    switch: Arc<Switch>,
    /// `None` once the data has the current format.
    migration: Arc<Mutex<Option<Migration>>>,
    migrator: Mutex<Option<BackgroundThread>>,
    /// Last, so that the folder stays locked until the store has stopped.
    folder: Option<Arc<Folder>>,
}

impl JournaledStorage {
    /// Opens or creates the store, and locks `data_dir` until dropped.
    ///
    /// # Errors
    /// If the folder is locked, the disk is full or fails, or the data is damaged or too new.
    pub fn open(data_dir: &Path) -> Result<Self, StorageError> {
        Self::open_for(&Arc::new(Folder::claim(data_dir)?), false)
    }

    /// Opens the store in a locked folder and salvages damage. Replaces unrecoverable files if an operator accepted the
    /// loss.
    ///
    /// A cluster member needs no consent to start without lost commits. It hides what they leave in doubt, and reports
    /// what its peers cannot supply.
    ///
    /// # Errors
    /// See [`JournaledStorage::open`].
    pub fn open_for(folder: &Arc<Folder>, is_clustered: bool) -> Result<Self, StorageError> {
        let location = DataLocation::in_folder(folder.path())?;
        if location != DataLocation::Tree {
            let store = open_segments(folder, location, is_clustered)?;
            store.start_maintenance()?;
            return Ok(Self::new(Arc::new(store), Some(folder.clone())));
        }

        let tree = Arc::new(TreeStore::open_for(&TreeFiles::new(folder.clone()), is_clustered)?);
        let storage = Self::new(tree.clone(), Some(folder.clone()));
        *lock(&storage.migration) = Some(Migration::new(storage.switch.clone(), folder.clone(), tree));
        storage.start_migration()?;
        Ok(storage)
    }

    /// Opens or creates a store in a simulated folder. It starts no thread and reads no clock: commits drive its
    /// maintenance. Its segments are tiny, so that short runs compact them.
    ///
    /// With `accepts_damage` it gives up damaged rows and the commits behind a damaged one, as a cluster member does.
    ///
    /// # Errors
    /// If the disk is full or fails. [`StorageError::Corrupt`] for damage that is not accepted or cannot be salvaged.
    pub fn on_segments_simulated(
        folder: Arc<dyn SegmentFolder>,
        accepts_damage: bool,
        defect: Option<Defect>,
    ) -> Result<Self, StorageError> {
        Ok(Self::new(Arc::new(SegmentStore::simulated(folder, accepts_damage, defect)?), None))
    }

    /// Opens a store of format 3 on custom backends. It keeps that format.
    ///
    /// # Errors
    /// See [`JournaledStorage::open`].
    pub fn on_backends(
        tree: Arc<dyn StorageBackend>,
        journal: Arc<dyn StorageBackend>,
        unclean: bool,
    ) -> Result<Self, StorageError> {
        Ok(Self::new(Arc::new(TreeStore::on_backends(tree, journal, unclean)?), None))
    }

    /// Like [`JournaledStorage::on_backends`], but checkpoints inline for determinism.
    ///
    /// # Errors
    /// See [`JournaledStorage::open`].
    pub fn on_backends_simulated(
        tree: Arc<dyn StorageBackend>,
        journal: Arc<dyn StorageBackend>,
        unclean: bool,
        defect: Option<Defect>,
    ) -> Result<Self, StorageError> {
        Ok(Self::new(Arc::new(TreeStore::on_backends_simulated(tree, journal, unclean, defect)?), None))
    }

    fn new(store: Arc<dyn Storage>, folder: Option<Arc<Folder>>) -> Self {
        Self { switch: Switch::new(store), migration: Arc::default(), migrator: Mutex::default(), folder }
    }

    fn start_migration(&self) -> Result<(), StorageError> {
        let migration = self.migration.clone();
        let (stop, stopped) = mpsc::channel();
        let builder = std::thread::Builder::new().name("migration".to_owned());
        let thread = builder.spawn(move || migrate(&migration, &stopped)).map_err(StorageError::Failed)?;

        *lock(&self.migrator) = Some(BackgroundThread::new(stop, thread));
        Ok(())
    }

    fn stop_migration(&self) {
        let migrator = lock(&self.migrator).take();
        if let Some(migrator) = migrator {
            migrator.stop();
        }
        *lock(&self.migration) = None;
    }
}

impl Storage for JournaledStorage {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        self.switch.commit(batches)
    }

    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        self.switch.current().scan(query)
    }

    fn for_each_document(&self, visit: RowVisitor<'_>) -> Result<(), StorageError> {
        self.switch.current().for_each_document(visit)
    }

    fn snapshot(&self) -> Result<Box<dyn StoreSnapshot>, StorageError> {
        self.switch.current().snapshot()
    }

    fn close(&self) -> Result<(), StorageError> {
        self.stop_migration();
        self.switch.current().close()
    }

    fn erase_removed(&self) -> Result<(), StorageError> {
        // Finish the migration first, because only its last step deletes the files of an earlier format.
        while advance(&mut lock(&self.migration))? {}
        self.switch.current().erase_removed()
    }

    fn mark_retired(&self) -> Result<(), StorageError> {
        self.folder.as_ref().map_or(Ok(()), |folder| folder.mark_retired())
    }

    fn size_bytes(&self) -> u64 {
        self.switch.current().size_bytes()
    }

    fn damage(&self) -> Option<StorageError> {
        self.switch.current().damage()
    }

    fn has_failed(&self) -> bool {
        self.switch.current().has_failed()
    }

    fn take_damaged(&self) -> Vec<(Table, Bytes)> {
        self.switch.take_damaged()
    }

    fn keeps_values(&self) -> bool {
        self.switch.current().keeps_values()
    }

    fn has_spare_room(&self) -> bool {
        /// Two segments: one for a compaction, and one for commits.
        const RESERVE_BYTES: u64 = 64 << 20;
        self.folder.as_ref().is_none_or(|folder| folder.has_free(RESERVE_BYTES))
    }

    fn is_short_of_space(&self) -> bool {
        self.switch.current().is_short_of_space()
    }

    fn stats(&self) -> Option<StoreStats> {
        // Only a store of an earlier format has no figures.
        let stats =
            self.switch.current().stats().unwrap_or(StoreStats { is_converting: true, ..StoreStats::default() });
        Some(StoreStats { failed_conversions: self.switch.failures(), ..stats })
    }

    fn request_compaction(&self) -> bool {
        self.switch.current().request_compaction()
    }

    fn has_value(&self, place: &Place) -> bool {
        self.switch.current().has_value(place)
    }

    fn look_up_value(&self, place: &Place, may_block: bool) -> ValueLookup {
        self.switch.current().look_up_value(place, may_block)
    }

    fn visit_values(&self, places: &[Place], may_block: bool, visit: ValueVisitor<'_>) {
        self.switch.current().visit_values(places, may_block, visit);
    }

    fn scan_documents(&self, query: &DocumentsQuery) -> Result<Scan, StorageError> {
        self.switch.current().scan_documents(query)
    }
}

impl Drop for JournaledStorage {
    fn drop(&mut self) {
        self.stop_migration();
    }
}

impl fmt::Debug for JournaledStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JournaledStorage").field("folder", &self.folder).finish_non_exhaustive()
    }
}

/// Runs one step of the migration, and drops it after the last. Returns whether it has further steps.
fn advance(slot: &mut Option<Migration>) -> Result<bool, StorageError> {
    if let Some(migration) = slot
        && !migration.step()?
    {
        *slot = None;
    }
    Ok(slot.is_some())
}

/// Runs the migration until it is done or the channel closes.
fn migrate(migration: &Mutex<Option<Migration>>, stopped: &mpsc::Receiver<()>) {
    let mut pause = Duration::ZERO;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        let mut slot = lock(migration);
        let begun = Instant::now();
        pause = match catch_unwind(AssertUnwindSafe(|| advance(&mut slot))) {
            // Commits get the other half of the time.
            Ok(Ok(true)) => begun.elapsed(),
            Ok(Ok(false)) => return,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot convert the data to format {FORMAT_VERSION}; retrying in a minute");
                MIGRATION_RETRY_INTERVAL
            }
            Err(_) => {
                let error = io::Error::other("the migration thread panicked, which is a bug in knot");
                tracing::error!("{error}");
                if let Some(migration) = slot.take() {
                    migration.fail(error);
                }
                return;
            }
        };
    }
}
