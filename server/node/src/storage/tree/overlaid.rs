//! [`Storage`] with a journal in front of the tree: a commit is one write and one sync.
//!
//! Reads merge the tree with an in-memory overlay of the journal. The journal has two halves: one takes writes while a
//! thread checkpoints the other. Bulk writes go straight to the tree, to avoid writing them twice.
//!
//! The *tree* is the redb file, and a *checkpoint* copies writes into it. A swap of the halves begins a new
//! *generation*, and turns the overlay's *active* writes into the *frozen* ones that the checkpoint copies.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use knot_engine::storage::{Query, Table, Write};
use redb::{ReadableDatabase, StorageBackend};

use super::backend::WatchedFile;
use super::files::TreeFiles;
use super::journal::{JOURNAL_BYTES, Journal, RecordId, payload_bytes, salvage};
use super::maintenance::Maintenance;
use super::overlay::Overlay;
use super::redb::{Pinned, RedbStorage};
use super::tables::{FileState, Layout, requires_format_3};
use crate::hooks::Defect;
use crate::storage::error::StorageError;
use crate::storage::names::{FILE_NAME, JOURNAL_NAME};
use crate::storage::store::{Scan, Storage, StoreSnapshot, lost_commits_row, salvage_flag};

/// Swap halves at this size, if the other half is free.
const SWAP_BYTES: usize = 1 << 20;
/// Idle time before a checkpoint, which benefits reads and backups.
const QUIET: Duration = Duration::from_secs(1);
/// The time between checkpoints under light load. Deletes free space only once checkpointed.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
/// Larger commits bypass the journal, to avoid writing twice.
const BULK_BYTES: usize = 256 << 10;

/// The store of a server that has not converted its data yet.
#[derive(Debug)]
pub(in crate::storage) struct TreeStore {
    shared: Arc<Shared>,
    checkpointer: Option<JoinHandle<()>>,
    maintenance: Mutex<Option<Maintenance>>,
}

/// What the store shares with its checkpoint thread.
#[derive(Debug)]
struct Shared {
    tree: Arc<RedbStorage>,
    /// First in the lock order.
    journal: Mutex<Journal>,
    overlay: RwLock<Overlay>,
    checkpoint: Mutex<Checkpoint>,
    /// Signals a change of `checkpoint`.
    changed: Condvar,
    threading: Threading,
}

/// Where checkpoints run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Threading {
    /// They run on a thread of their own. Another thread scrubs the tree.
    Background,
    /// They run within commits, which is deterministic.
    Inline,
}

/// The latest checkpoint, which copies the frozen writes of the overlay into the tree.
#[derive(Debug)]
struct Checkpoint {
    /// The generation that this checkpoint completes.
    generation: u64,
    state: CheckpointState,
    /// Tells the checkpoint thread to end.
    stop: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckpointState {
    Idle,
    /// The next commit must run the checkpoint first. This follows a recovery or a full disk.
    Deferred,
    Busy,
    Failed,
}

impl TreeStore {
    /// Opens the store. Replacing damaged files loses data, so a standalone server needs the operator's consent. A
    /// cluster member does not, since its peers have the data.
    pub(in crate::storage) fn open_for(files: &TreeFiles, is_clustered: bool) -> Result<Self, StorageError> {
        let folder = &files.folder;
        let store = match Self::try_open(files) {
            Err(StorageError::Corrupt(why)) if is_clustered || folder.accepts_loss() => {
                Self::replace_damaged(files, &why)?;
                Self::try_open(files)?
            }
            Err(StorageError::Corrupt(why)) => {
                return Err(StorageError::Corrupt(format!("{why} (in {})", folder.path().display())));
            }
            opened => opened?,
        };

        folder.forget_consent();
        Ok(store)
    }

    /// Applies the journal's intact prefix, then replaces the unrecoverable files.
    fn replace_damaged(files: &TreeFiles, why: &str) -> Result<(), StorageError> {
        let doubt = if files.folder.accepts_loss() { None } else { Some(doubt_all_documents()) };

        match RedbStorage::open_in(files) {
            Ok(tree) => {
                tracing::warn!("{JOURNAL_NAME} is damaged ({why}): starting without the writes after the damage");
                let FileState { journal_key, applied, .. } = tree.state()?;
                let intact = salvage(&tree.journal_file(files)?, &journal_key, applied)?;
                tree.commit(&[&intact, &[salvage_flag(true)], doubt.as_slice()])?;
            }
            Err(StorageError::Corrupt(_)) => {
                tracing::warn!(
                    "the stored data is damaged ({why}): starting with no data; a cluster member recovers it from its peers"
                );
                files.folder.set_aside(&[FILE_NAME])?;
                files.create_data_file()?;
                if let Some(doubt) = doubt {
                    RedbStorage::open_in(files)?.commit(&[&[doubt]])?;
                }
            }
            Err(error) => return Err(error),
        }

        files.replace_journal()
    }

    /// Ends the store because of a failure elsewhere.
    pub(in crate::storage) fn fail(&self, error: io::Error) {
        self.shared.tree.escalate(StorageError::Failed(error));
    }

    fn checkpoint(&self) -> Result<(), StorageError> {
        self.shared.retry_deferred_checkpoint()?;
        self.shared.drain(&mut self.shared.journal())
    }

    fn stop_maintenance(&self) {
        *self.maintenance.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    fn try_open(files: &TreeFiles) -> Result<Self, StorageError> {
        let tree = RedbStorage::open_in(files)?;
        let journal = tree.journal_file(files)?;
        let store = Self::start(tree, journal, Threading::Background)?;
        files.uncache_journal();
        Ok(store)
    }

    /// Opens the store on custom backends.
    pub(in crate::storage) fn on_backends(
        tree: Arc<dyn StorageBackend>,
        journal: Arc<dyn StorageBackend>,
        unclean: bool,
    ) -> Result<Self, StorageError> {
        Self::start(RedbStorage::on_backend(tree, unclean)?, WatchedFile::new(journal), Threading::Background)
    }

    /// Like [`TreeStore::on_backends`], but checkpoints inline for determinism.
    pub(in crate::storage) fn on_backends_simulated(
        tree: Arc<dyn StorageBackend>,
        journal: Arc<dyn StorageBackend>,
        unclean: bool,
        defect: Option<Defect>,
    ) -> Result<Self, StorageError> {
        let storage =
            Self::start(RedbStorage::on_backend(tree, unclean)?, WatchedFile::new(journal), Threading::Inline)?;
        storage.shared.journal().plant(defect);
        Ok(storage)
    }

    fn start(tree: RedbStorage, journal: WatchedFile, threading: Threading) -> Result<Self, StorageError> {
        let FileState { journal_key, applied, .. } = tree.state()?;
        let (journal, unapplied) = Journal::open(journal, journal_key, applied, tree.was_unclean())?;

        let state = if unapplied.is_empty() { CheckpointState::Idle } else { CheckpointState::Deferred };
        let mut overlay = Overlay::default();
        overlay.add(unapplied);
        overlay.freeze();

        let shared = Arc::new(Shared {
            tree: Arc::new(tree),
            overlay: RwLock::new(overlay),
            checkpoint: Mutex::new(Checkpoint { generation: journal.generation(), state, stop: false }),
            journal: Mutex::new(journal),
            changed: Condvar::new(),
            threading,
        });
        if threading == Threading::Inline {
            return Ok(Self { shared, checkpointer: None, maintenance: Mutex::new(None) });
        }

        let maintenance = Maintenance::start(shared.tree.clone()).map_err(StorageError::Failed)?;
        let worker = shared.clone();
        let thread = std::thread::Builder::new().name("checkpoints".to_owned());
        let checkpointer = thread.spawn(move || worker.supervise_checkpoints()).map_err(StorageError::Failed)?;
        Ok(Self { shared, checkpointer: Some(checkpointer), maintenance: Mutex::new(Some(maintenance)) })
    }
}

impl Storage for TreeStore {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let mut journal = self.shared.journal();
        self.shared.tree.check()?;
        self.shared.tree.make_writable()?;
        self.shared.retry_deferred_checkpoint()?;
        if let Err(error) = journal.prepare() {
            return Err(self.shared.tree.escalate(error));
        }

        let bytes = payload_bytes(batches);
        if bytes == 0 {
            return Ok(());
        }

        // The release of format 2 must refuse trimmed data. It checks only the tree, so a trim bypasses the journal.
        let raises_format =
            self.shared.tree.layout() == Layout::Plain && batches.iter().copied().flatten().any(requires_format_3);
        if bytes >= BULK_BYTES || raises_format {
            let _pause = self.shared.tree.pause_sync_steps();
            self.shared.drain(&mut journal)?;
            return self.shared.tree.commit(batches);
        }

        let is_swap_due = self.shared.read_overlay().active_bytes >= SWAP_BYTES && self.shared.is_idle();
        if is_swap_due || !journal.has_room(bytes) {
            self.shared.swap_halves(&mut journal)?;
        }

        if let Err(error) = journal.append(batches) {
            return Err(self.shared.tree.escalate(error));
        }
        let mut overlay = self.shared.overlay.write().unwrap_or_else(PoisonError::into_inner);
        overlay.add(batches.iter().flat_map(|batch| batch.iter().cloned()));
        Ok(())
    }

    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        self.shared.tree.scan_merged(query, |database| {
            // The lock keeps snapshot and overlay consistent. The scan runs without it.
            let overlay = self.shared.read_overlay();
            Ok((database.begin_read()?, overlay.range(query)))
        })
    }

    fn snapshot(&self) -> Result<Box<dyn StoreSnapshot>, StorageError> {
        let (tree, overlay) = self.shared.tree.pin(|database| {
            let overlay = self.shared.read_overlay();
            Ok((database.begin_read()?, overlay.clone()))
        })?;
        Ok(Box::new(JournaledSnapshot { tree, overlay }))
    }

    fn close(&self) -> Result<(), StorageError> {
        self.stop_maintenance();
        self.shared.tree.check()?;
        match self.checkpoint() {
            // The journal keeps the remaining writes.
            Ok(()) | Err(StorageError::Full) => self.shared.tree.close(),
            Err(error) => Err(error),
        }
    }

    fn mark_retired(&self) -> Result<(), StorageError> {
        self.shared.tree.mark_retired()
    }

    fn size_bytes(&self) -> u64 {
        self.shared.tree.size_bytes() + JOURNAL_BYTES as u64
    }

    fn damage(&self) -> Option<StorageError> {
        self.shared.tree.damage()
    }

    fn has_failed(&self) -> bool {
        self.shared.tree.has_failed()
    }

    fn take_damaged(&self) -> Vec<(Table, Bytes)> {
        let mut damaged = self.shared.tree.take_damaged();
        // Ignore overwritten rows, unless the key may stand for a pack of 256 changes, which is reported under the key
        // of its last change.
        damaged.retain(|row| {
            let (table, key) = row;
            let is_overwritten = self.shared.read_overlay().contains(row);
            let may_be_pack = *table == Table::Changes && key.ends_with(&[u8::MAX]);
            may_be_pack || !is_overwritten
        });
        damaged
    }
}

/// The tree and the overlay at one moment.
#[derive(Debug)]
struct JournaledSnapshot {
    tree: Pinned,
    overlay: Overlay,
}

impl StoreSnapshot for JournaledSnapshot {
    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        self.tree.scan(query, self.overlay.range(query))
    }
}

impl Drop for TreeStore {
    fn drop(&mut self) {
        self.shared.lock_checkpoint().stop = true;
        self.shared.changed.notify_all();
        if let Some(checkpointer) = self.checkpointer.take()
            && checkpointer.join().is_err()
        {
            tracing::error!("the checkpoint thread panicked");
        }
    }
}

impl Shared {
    fn lock_checkpoint(&self) -> MutexGuard<'_, Checkpoint> {
        self.checkpoint.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the other half, switches to it and starts a checkpoint.
    fn swap_halves(&self, journal: &mut Journal) -> Result<(), StorageError> {
        self.wait_for_checkpoint()?;
        let mut overlay = self.overlay.write().unwrap_or_else(PoisonError::into_inner);
        if !overlay.active.is_empty() {
            overlay.freeze();
            drop(overlay);
            self.begin_checkpoint(journal.generation());
        }
        journal.swap_halves();
        Ok(())
    }

    /// Returns once all writes of the journal are in the tree.
    fn drain(&self, journal: &mut Journal) -> Result<(), StorageError> {
        self.wait_for_checkpoint()?;
        if !self.read_overlay().active.is_empty() {
            self.swap_halves(journal)?;
            self.wait_for_checkpoint()?;
        }
        Ok(())
    }

    fn read_overlay(&self) -> std::sync::RwLockReadGuard<'_, Overlay> {
        self.overlay.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_idle(&self) -> bool {
        self.lock_checkpoint().state == CheckpointState::Idle
    }

    fn begin_checkpoint(&self, generation: u64) {
        let mut checkpoint = self.lock_checkpoint();
        checkpoint.generation = generation;
        checkpoint.state = CheckpointState::Busy;
        drop(checkpoint);
        self.dispatch();
    }

    /// Wakes the checkpoint thread, or runs the checkpoint here if there is none.
    fn dispatch(&self) {
        if self.threading == Threading::Background {
            self.changed.notify_all();
            return;
        }
        let generation = self.lock_checkpoint().generation;
        let state = self.write_checkpoint(generation);
        self.lock_checkpoint().state = state;
    }

    /// Retries a deferred checkpoint, which must succeed before any commit.
    fn retry_deferred_checkpoint(&self) -> Result<(), StorageError> {
        let mut checkpoint = self.lock_checkpoint();
        if checkpoint.state != CheckpointState::Deferred {
            return Ok(());
        }
        checkpoint.state = CheckpointState::Busy;
        drop(checkpoint);
        self.dispatch();
        self.wait_for_checkpoint()
    }

    /// Waits for the running checkpoint.
    fn wait_for_checkpoint(&self) -> Result<(), StorageError> {
        let _pause = self.tree.pause_sync_steps();
        let mut checkpoint = self.lock_checkpoint();
        while checkpoint.state == CheckpointState::Busy && !checkpoint.stop {
            checkpoint = self.changed.wait(checkpoint).unwrap_or_else(PoisonError::into_inner);
        }

        match checkpoint.state {
            CheckpointState::Idle => Ok(()),
            CheckpointState::Deferred => Err(StorageError::Full),
            CheckpointState::Busy | CheckpointState::Failed => {
                self.tree.check()?;
                Err(StorageError::Closed)
            }
        }
    }

    /// The body of the checkpoint thread. After a panic, it wakes the commit that waits for the checkpoint.
    fn supervise_checkpoints(&self) {
        if !self.tree.supervise("checkpoint", || self.run_checkpoints()) {
            self.lock_checkpoint().state = CheckpointState::Failed;
            self.changed.notify_all();
        }
    }

    fn run_checkpoints(&self) {
        let mut checkpoint = self.lock_checkpoint();
        let mut last_seen = RecordId::default();
        loop {
            checkpoint = self.wait_for_request(checkpoint, &mut last_seen);
            if checkpoint.stop {
                return;
            }

            let generation = checkpoint.generation;
            drop(checkpoint);
            let state = self.write_checkpoint(generation);

            checkpoint = self.lock_checkpoint();
            checkpoint.state = state;
            self.changed.notify_all();
        }
    }

    /// Waits until a checkpoint is requested or the store stops. It requests one itself if writes wait too long.
    fn wait_for_request<'a>(
        &'a self,
        mut checkpoint: MutexGuard<'a, Checkpoint>,
        last_seen: &mut RecordId,
    ) -> MutexGuard<'a, Checkpoint> {
        let mut waiting_since = Instant::now();
        while checkpoint.state != CheckpointState::Busy && !checkpoint.stop {
            let (woken, wait) = self.changed.wait_timeout(checkpoint, QUIET).unwrap_or_else(PoisonError::into_inner);
            checkpoint = woken;
            if !wait.timed_out() || checkpoint.state != CheckpointState::Idle {
                continue;
            }

            drop(checkpoint);
            if self.read_overlay().active.is_empty() {
                waiting_since = Instant::now();
            }
            self.swap_if_due(last_seen, waiting_since.elapsed());
            checkpoint = self.lock_checkpoint();
        }
        checkpoint
    }

    /// Starts a checkpoint if writes have `waited` too long, or if the journal's next record is still `last_seen`.
    fn swap_if_due(&self, last_seen: &mut RecordId, waited: Duration) {
        // A commit that holds the lock may be waiting for this thread.
        let Ok(mut journal) = self.journal.try_lock() else { return };
        let is_quiet = *last_seen == journal.next_record();
        *last_seen = journal.next_record();

        let is_due = is_quiet || waited >= CHECKPOINT_INTERVAL;
        if is_due && self.is_idle() && !self.read_overlay().active.is_empty() {
            // No checkpoint is running, so this cannot block or fail.
            let _ = self.swap_halves(&mut journal);
        }
    }

    /// Commits the frozen writes to the tree, and returns the checkpoint's next state.
    fn write_checkpoint(&self, generation: u64) -> CheckpointState {
        let frozen = self.read_overlay().frozen.clone();
        let writes =
            frozen.iter().map(|((table, key), value)| Write { table: *table, key: key.clone(), value: value.clone() });

        match self.tree.apply(&writes.collect::<Vec<_>>(), Some(generation)) {
            Ok(()) => {
                self.overlay.write().unwrap_or_else(PoisonError::into_inner).frozen = Arc::default();
                CheckpointState::Idle
            }
            Err(StorageError::Full) => CheckpointState::Deferred,
            Err(_) if self.tree.damage().is_some() => CheckpointState::Failed,
            Err(error) => {
                tracing::error!(%error, "checkpoint failed");
                self.tree.escalate(StorageError::Failed(io::Error::other(error.to_string())));
                CheckpointState::Failed
            }
        }
    }
}

/// The write that has the engine hide all documents until a peer confirms them, and report each scope that no peer
/// holds.
fn doubt_all_documents() -> Write {
    lost_commits_row(u64::MAX)
}

#[cfg(test)]
mod tests;
