//! [`Storage`] with a journal in front of the tree: a commit is one write and one sync.
//!
//! Reads merge the tree with an in-memory overlay of the journal. The journal has two halves: one takes writes while a
//! thread checkpoints the other. Bulk writes go straight to the tree, to avoid writing them twice.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use knot_engine::storage::{LOST_COMMITS_KEY, Query, Table, Write};
use redb::{ReadableDatabase, StorageBackend};

use super::backend::Watched;
use super::files::TreeFiles;
use super::journal::{JOURNAL_BYTES, Journal, payload_bytes, salvage};
use super::maintenance::Maintenance;
use super::merge::Recent;
use super::redb::{Pinned, RedbStorage};
use super::tables::{FileState, Layout, ends_rollback};
use crate::hooks::Defect;
use crate::storage::error::StorageError;
use crate::storage::names::{FILE_NAME, JOURNAL_NAME};
use crate::storage::store::{Scan, Storage, StoreSnapshot, salvaged_mark};

/// Swap halves at this size, if the other half is free.
const TURN_BYTES: usize = 1 << 20;
/// Idle time before a checkpoint, which benefits reads and backups.
const QUIET: Duration = Duration::from_secs(1);
/// Applies under light load. Deletes free space only once checkpointed.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);
/// Larger commits bypass the journal, to avoid writing twice.
const BULK_BYTES: usize = 256 << 10;

/// `None` deletes the key.
type Writes = BTreeMap<(Table, Bytes), Option<Bytes>>;

/// The store of a server that has not converted its data yet.
#[derive(Debug)]
pub(in crate::storage) struct TreeStore {
    shared: Arc<Shared>,
    checkpointer: Option<JoinHandle<()>>,
    maintenance: Mutex<Option<Maintenance>>,
}

#[derive(Debug)]
struct Shared {
    tree: Arc<RedbStorage>,
    /// First in the lock order.
    journal: Mutex<Journal>,
    overlay: RwLock<Overlay>,
    work: Mutex<Checkpoint>,
    changed: Condvar,
    threaded: bool,
}

#[derive(Clone, Debug, Default)]
struct Overlay {
    active: Writes,
    /// Includes overwritten values.
    active_bytes: usize,
    /// Being checkpointed.
    frozen: Arc<Writes>,
}

#[derive(Debug)]
struct Checkpoint {
    /// The generation that this checkpoint completes.
    generation: u64,
    state: State,
    stop: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Idle,
    /// Deferred to the next commit, after recovery or a full disk.
    Deferred,
    Busy,
    Failed,
}

impl TreeStore {
    /// A cluster member replaces damaged files without consent, since its peers have the data.
    pub(in crate::storage) fn open_for(files: &TreeFiles, is_clustered: bool) -> Result<Self, StorageError> {
        let folder = &files.folder;
        let opened = match Self::try_open(files) {
            Err(StorageError::Corrupt(why)) if is_clustered || folder.accepts_loss() => {
                Self::replace_damaged(files, &why).and_then(|()| Self::try_open(files))
            }
            Err(StorageError::Corrupt(why)) => {
                Err(StorageError::Corrupt(format!("{why} (in {})", folder.path().display())))
            }
            opened => opened,
        };
        opened.inspect(|_| folder.forget_consent())
    }

    /// Applies the journal's intact prefix, then replaces the unrecoverable files.
    fn replace_damaged(files: &TreeFiles, why: &str) -> Result<(), StorageError> {
        // The engine then hides all documents until a peer confirms them, and reports each scope that no peer holds.
        let value = Some(Bytes::from_static(&[u8::MAX; size_of::<u64>()]));
        let doubt = Write { table: Table::Meta, key: LOST_COMMITS_KEY.into(), value };
        let doubt = Some(doubt).filter(|_| !files.folder.accepts_loss());
        match RedbStorage::open_in(files) {
            Ok(tree) => {
                tracing::warn!("{JOURNAL_NAME} is damaged ({why}): starting without the writes after the damage");
                let FileState { journal_key, applied, .. } = tree.state()?;
                let intact = salvage(&tree.journal_file(files)?, &journal_key, applied)?;
                tree.commit(&[&intact, &[salvaged_mark(true)], doubt.as_slice()])?;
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
        self.shared.resume()?;
        self.shared.drain(&mut self.shared.journal())
    }

    fn stop_maintenance(&self) {
        *self.maintenance.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    fn try_open(files: &TreeFiles) -> Result<Self, StorageError> {
        let tree = RedbStorage::open_in(files)?;
        let journal = tree.journal_file(files)?;
        Self::start(tree, journal, true).inspect(|_| files.uncache_journal())
    }

    /// Opens the store on custom backends.
    pub(in crate::storage) fn on_backends(
        tree: Arc<dyn StorageBackend>,
        journal: Arc<dyn StorageBackend>,
        unclean: bool,
    ) -> Result<Self, StorageError> {
        Self::start(RedbStorage::on_backend(tree, unclean)?, Watched::new(journal), true)
    }

    /// Like [`TreeStore::on_backends`], but checkpoints inline for determinism.
    pub(in crate::storage) fn on_backends_simulated(
        tree: Arc<dyn StorageBackend>,
        journal: Arc<dyn StorageBackend>,
        unclean: bool,
        defect: Option<Defect>,
    ) -> Result<Self, StorageError> {
        let storage = Self::start(RedbStorage::on_backend(tree, unclean)?, Watched::new(journal), false)?;
        storage.shared.journal().plant(defect);
        Ok(storage)
    }

    fn start(tree: RedbStorage, journal: Watched, threaded: bool) -> Result<Self, StorageError> {
        let FileState { journal_key, applied, .. } = tree.state()?;
        let (journal, left) = Journal::open(journal, journal_key, applied, tree.was_unclean())?;
        let state = if left.is_empty() { State::Idle } else { State::Deferred };
        let mut overlay = Overlay::default();
        overlay.add(left);
        overlay.freeze();
        let shared = Arc::new(Shared {
            tree: Arc::new(tree),
            overlay: RwLock::new(overlay),
            work: Mutex::new(Checkpoint { generation: journal.generation(), state, stop: false }),
            journal: Mutex::new(journal),
            changed: Condvar::new(),
            threaded,
        });
        let maintenance = threaded.then(|| Maintenance::start(shared.tree.clone())).transpose();
        let maintenance = Mutex::new(maintenance.map_err(StorageError::Failed)?);
        let checkpointer = if threaded {
            let worker = shared.clone();
            let thread = std::thread::Builder::new().name("checkpoints".to_owned());
            Some(thread.spawn(move || worker.supervise_checkpoints()).map_err(StorageError::Failed)?)
        } else {
            None
        };
        Ok(Self { shared, checkpointer, maintenance })
    }
}

impl Storage for TreeStore {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let mut journal = self.shared.journal();
        self.shared.tree.check()?;
        self.shared.tree.make_writable()?;
        self.shared.resume()?;
        if let Err(error) = journal.prepare() {
            return Err(self.shared.tree.escalate(error));
        }
        let bytes = payload_bytes(batches);
        if bytes == 0 {
            return Ok(());
        }
        // The previous version must refuse this data, and it checks only the data file.
        let raises_format =
            self.shared.tree.layout() == Layout::Plain && batches.iter().copied().flatten().any(ends_rollback);
        if bytes >= BULK_BYTES || raises_format {
            let _pause = self.shared.tree.pause_sync_steps();
            self.shared.drain(&mut journal)?;
            return self.shared.tree.commit(batches);
        }
        let due = self.shared.read_overlay().active_bytes >= TURN_BYTES && self.shared.is_idle();
        if due || !journal.has_room(bytes) {
            self.shared.turn(&mut journal)?;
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
        // Ignore overwritten rows, unless the key may stand for a whole pack.
        damaged.retain(|row| {
            let overlay = self.shared.read_overlay();
            let may_be_pack = row.0 == Table::Changes && row.1.ends_with(&[u8::MAX]);
            may_be_pack || !(overlay.active.contains_key(row) || overlay.frozen.contains_key(row))
        });
        damaged
    }
}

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
        self.shared.work().stop = true;
        self.shared.changed.notify_all();
        if let Some(checkpointer) = self.checkpointer.take()
            && checkpointer.join().is_err()
        {
            tracing::error!("the checkpoint thread panicked");
        }
    }
}

impl Shared {
    fn work(&self) -> MutexGuard<'_, Checkpoint> {
        self.work.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the other half, switches to it and starts a checkpoint.
    fn turn(&self, journal: &mut Journal) -> Result<(), StorageError> {
        self.settle()?;
        let mut overlay = self.overlay.write().unwrap_or_else(PoisonError::into_inner);
        if !overlay.active.is_empty() {
            overlay.freeze();
            drop(overlay);
            self.begin(journal.generation());
        }
        journal.turn();
        Ok(())
    }

    fn drain(&self, journal: &mut Journal) -> Result<(), StorageError> {
        self.settle()?;
        if !self.read_overlay().active.is_empty() {
            self.turn(journal)?;
            self.settle()?;
        }
        Ok(())
    }

    fn read_overlay(&self) -> std::sync::RwLockReadGuard<'_, Overlay> {
        self.overlay.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_idle(&self) -> bool {
        self.work().state == State::Idle
    }

    fn begin(&self, generation: u64) {
        let mut work = self.work();
        (work.generation, work.state) = (generation, State::Busy);
        drop(work);
        self.dispatch();
    }

    fn dispatch(&self) {
        if self.threaded {
            self.changed.notify_all();
            return;
        }
        let generation = self.work().generation;
        let state = self.write_checkpoint(generation);
        self.work().state = state;
    }

    /// Retries a deferred checkpoint, which must succeed before any commit.
    fn resume(&self) -> Result<(), StorageError> {
        let mut work = self.work();
        if work.state != State::Deferred {
            return Ok(());
        }
        work.state = State::Busy;
        drop(work);
        self.dispatch();
        self.settle()
    }

    /// Waits for the running checkpoint.
    fn settle(&self) -> Result<(), StorageError> {
        let _pause = self.tree.pause_sync_steps();
        let mut work = self.work();
        while work.state == State::Busy && !work.stop {
            work = self.changed.wait(work).unwrap_or_else(PoisonError::into_inner);
        }
        match work.state {
            State::Idle => Ok(()),
            State::Deferred => Err(StorageError::Full),
            State::Busy | State::Failed => self.tree.check().and(Err(StorageError::Closed)),
        }
    }

    /// After a panic, wakes the commit that waits for the checkpoint.
    fn supervise_checkpoints(&self) {
        if !self.tree.supervise("checkpoint", || self.run_checkpoints()) {
            self.work().state = State::Failed;
            self.changed.notify_all();
        }
    }

    fn run_checkpoints(&self) {
        let mut work = self.work();
        let mut place = (0, 0);
        loop {
            let mut waiting_since = Instant::now();
            while work.state != State::Busy && !work.stop {
                let waited = self.changed.wait_timeout(work, QUIET).unwrap_or_else(PoisonError::into_inner);
                work = waited.0;
                if waited.1.timed_out() && work.state == State::Idle {
                    drop(work);
                    if self.read_overlay().active.is_empty() {
                        waiting_since = Instant::now();
                    }
                    self.turn_if_due(&mut place, waiting_since.elapsed() >= CHECKPOINT_INTERVAL);
                    work = self.work();
                }
            }
            if work.stop {
                return;
            }
            let generation = work.generation;
            drop(work);
            let state = self.write_checkpoint(generation);
            work = self.work();
            work.state = state;
            self.changed.notify_all();
        }
    }

    fn write_checkpoint(&self, generation: u64) -> State {
        let frozen = self.read_overlay().frozen.clone();
        let writes =
            frozen.iter().map(|((table, key), value)| Write { table: *table, key: key.clone(), value: value.clone() });
        match self.tree.apply(&writes.collect::<Vec<_>>(), Some(generation)) {
            Ok(()) => {
                self.overlay.write().unwrap_or_else(PoisonError::into_inner).frozen = Arc::default();
                State::Idle
            }
            Err(StorageError::Full) => State::Deferred,
            Err(_) if self.tree.damage().is_some() => State::Failed,
            Err(error) => {
                tracing::error!(%error, "checkpoint failed");
                self.tree.escalate(StorageError::Failed(io::Error::other(error.to_string())));
                State::Failed
            }
        }
    }
}

impl Shared {
    /// Checkpoints if overdue, or if the journal is still at `place`.
    fn turn_if_due(&self, place: &mut (u64, u32), is_overdue: bool) {
        // A commit is running.
        let Ok(mut journal) = self.journal.try_lock() else { return };
        let now = journal.place();
        let is_quiet = std::mem::replace(place, now) == now;
        if (is_quiet || is_overdue) && self.is_idle() && !self.read_overlay().active.is_empty() {
            // No checkpoint is running, so this cannot block or fail.
            let _ = self.turn(&mut journal);
        }
    }
}

impl Overlay {
    fn add(&mut self, writes: impl IntoIterator<Item = Write>) {
        for Write { table, key, value } in writes {
            self.active_bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            self.active.insert((table, key), value);
        }
    }

    fn freeze(&mut self) {
        self.frozen = Arc::new(std::mem::take(&mut self.active));
        self.active_bytes = 0;
    }

    fn range(&self, query: &Query) -> Recent {
        let start = Bound::Included((query.table, query.start.clone()));
        let in_range = |key: &Bytes| query.end.is_empty() || key < &query.end;
        let of = |writes: &Writes| {
            let range = writes.range((start.clone(), Bound::Unbounded));
            let range = range.take_while(|((table, key), _)| *table == query.table && in_range(key));
            range.map(|((_, key), value)| (key.clone(), value.clone())).collect::<Vec<_>>()
        };
        let mut found = of(&self.active);
        let newer = found.len();
        found.extend(of(&self.frozen));
        if newer > 0 && newer < found.len() {
            // The stable sort keeps the newer write first.
            found.sort_by(|(one, _), (other, _)| one.cmp(other));
            found.dedup_by(|(later, _), (earlier, _)| later == earlier);
        }
        found
    }
}

#[cfg(test)]
mod tests;
