//! [`Storage`] on one redb file.
//!
//! Files are created under a temporary name, since a partly created file does not open. A damaged value loses one
//! record. Other damage is fatal until the next open salvages the file.
//!
//! Opening writes to the file, so on a full disk the store opens read-only over a [`Scratch`]. It opens the real file
//! once there is space.
//!
//! A `Scratch` is a view of the file that keeps all writes in memory. To *salvage* a file is to copy its intact records
//! into a new one. A *scrub* verifies its checksums in the background. After an unclean shutdown, the store *rewrites*
//! the file over itself, because the page cache may hold data that never reached the disk.
//!
//! A server puts a *journal*, or write-ahead log, in front of this store: see `overlaid`. The journal's writes arrive
//! here in numbered batches, its *generations*.

use std::collections::BTreeSet;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Instant;

use bytes::Bytes;
use knot_engine::storage::{Query, Table, Write};
use redb::{Builder, Database, ReadTransaction, ReadableDatabase, StorageBackend};

use super::backend::{CACHE_BYTES, DataFile, Fault, StepsPause, WatchedFile, from_redb_error, redb_panicked};
use super::files::TreeFiles;
use super::merge::{Merge, Recent};
use super::salvage::{inspect, salvage};
use super::scrub::{Progress, ScrubPass};
use super::tables::{DamagedRows, FORMAT_CHECKED, FORMAT_PLAIN, FileState, Layout, Update, read_format};
use super::verify::{Scratch, verify};
use crate::quiet;
use crate::storage::error::{StorageError, clone_error};
use crate::storage::folder::Folder;
use crate::storage::lock;
use crate::storage::names::FILE_NAME;
use crate::storage::store::{Scan, Storage};

/// A file of this format is upgraded to format 2 when it is opened.
const FORMAT_OLDEST: u32 = 1;

/// How often one operation may try to reopen or use the database.
const ATTEMPTS_MAX: usize = 4;
/// The limit on open snapshots.
const PINS_MAX: usize = 4;
/// More unreported damaged rows are fatal.
const DAMAGED_ROWS_MAX: usize = 4_096;

/// A store that is one redb file, in format 3. It cannot open the folder of a server; [`JournaledStorage`] can.
///
/// [`JournaledStorage`]: crate::storage::JournaledStorage
#[derive(Debug)]
pub struct RedbStorage {
    backend: WatchedFile,
    layout: Layout,
    /// The running scrub. Every commit takes this lock first, so none runs during a step of the scrub.
    scrub: Mutex<Option<ScrubPass>>,
    /// The number of open snapshots. It is raised only under the lock of `scrub`.
    open_snapshots: AtomicUsize,
    damaged_rows: Mutex<BTreeSet<(Table, Bytes)>>,
    /// `None` when closed or awaiting a reopen.
    database: RwLock<Option<Opened>>,
    /// The I/O error that has ended the store.
    failed: OnceLock<io::Error>,
    /// The corruption that has ended the store.
    damage: OnceLock<String>,
    full: AtomicBool,
    closed: OnceLock<()>,
    /// The last run did not close the file.
    unclean: bool,
    /// How far the rewrite after an unclean shutdown has come. `None` if it is done or was not needed.
    rewrite_offset: Mutex<Option<u64>>,
    /// The file's format had a journal before this start.
    had_journal: bool,
    /// `None` on a custom backend.
    files: Option<TreeFiles>,
}

#[derive(Debug)]
struct Opened {
    database: Database,
    /// The disk was full, so the database runs on a [`Scratch`].
    is_read_only: bool,
}

impl RedbStorage {
    /// Opens or creates the store, and locks `data_dir` until dropped.
    ///
    /// # Errors
    /// If the folder is locked, the disk fails, or the data is incomplete, damaged or too new.
    pub fn open(data_dir: &Path) -> Result<Self, StorageError> {
        Self::open_in(&TreeFiles::new(Arc::new(Folder::claim(data_dir)?)))
    }

    /// Opens the folder's data file. If it is damaged, a copy of its intact records replaces it.
    pub(super) fn open_in(files: &TreeFiles) -> Result<Self, StorageError> {
        let _pause = files.steps.pause();
        let (file, existed) = files.data_file()?;
        let unclean = existed && !files.folder.was_clean();
        let file = Arc::new(DataFile::new(file, files.steps.clone()));
        match Self::start(file.clone(), unclean, Some(files.clone())) {
            Err(StorageError::Corrupt(why)) => tracing::warn!("{FILE_NAME} is damaged ({why}): salvaging its records"),
            opened => return opened,
        }

        let new_file = files.new_file()?;
        let needs_journal = unclean && !files.folder.accepts_loss();
        salvage(&*file, new_file, needs_journal).inspect_err(|_| files.remove_new_file())?;
        files.folder.keep_damaged(&files.folder.path().join(FILE_NAME));
        files.install_new_file()?;

        let (salvaged, _) = files.data_file()?;
        Self::start(Arc::new(DataFile::new(salvaged, files.steps.clone())), unclean, Some(files.clone()))
    }

    /// Opens the store on a custom backend.
    ///
    /// # Errors
    /// See [`RedbStorage::open`].
    pub fn on_backend(backend: Arc<dyn StorageBackend>, unclean: bool) -> Result<Self, StorageError> {
        Self::start(backend, unclean, None)
    }

    fn start(backend: Arc<dyn StorageBackend>, unclean: bool, files: Option<TreeFiles>) -> Result<Self, StorageError> {
        let backend = WatchedFile::new(backend);
        inspect(&backend)?;
        if unclean {
            tracing::info!("the last run did not end cleanly: rewriting the data file");
        } else {
            let begun = Instant::now();
            verify(&backend)?;
            tracing::debug!(took = ?begun.elapsed(), "verified the data file");
        }

        let mut store = Self {
            backend,
            layout: Layout::Checked,
            scrub: Mutex::default(),
            open_snapshots: AtomicUsize::new(0),
            damaged_rows: Mutex::default(),
            database: RwLock::new(None),
            failed: OnceLock::new(),
            damage: OnceLock::new(),
            full: AtomicBool::new(false),
            closed: OnceLock::new(),
            unclean,
            rewrite_offset: Mutex::new(unclean.then_some(0)),
            had_journal: false,
            files,
        };

        let (opened, format) = store.open_writable_or_read_only()?;
        store.had_journal = format >= Some(FORMAT_PLAIN);
        store.layout = store.backend().run(|| Layout::from_database(&opened.database))?;
        store.database = RwLock::new(Some(opened));
        Ok(store)
    }

    /// Opens the database, read-only if the disk is full. Also returns the format found.
    fn open_writable_or_read_only(&self) -> Result<(Opened, Option<u32>), StorageError> {
        match self.open_to_write() {
            Ok((database, format)) => return Ok((Opened { database, is_read_only: false }, format)),
            Err(StorageError::Full) => {}
            Err(error) => return Err(error),
        }

        let length = self.backend().len().map_err(StorageError::Failed)?;
        if length == 0 {
            return Err(StorageError::Full);
        }
        let (database, format) = open_database(Scratch::over(&self.backend(), length), &self.backend())?;
        if format < Some(FORMAT_PLAIN) {
            // The format upgrade would not be durable.
            shut(Some(database))?;
            return Err(StorageError::Full);
        }

        if !self.full.swap(true, Ordering::AcqRel) {
            tracing::warn!(
                "no room on disk: the data is open for reading, and writes are refused until space is freed"
            );
        }
        Ok((Opened { database, is_read_only: true }, format))
    }

    fn open_to_write(&self) -> Result<(Database, Option<u32>), StorageError> {
        let mut rewrite_offset = lock(&self.rewrite_offset);
        if let Some(offset) = &mut *rewrite_offset {
            // Make cached pages durable before redb relies on them.
            self.backend().rewrite(offset)?;
            // Damage differs from a torn write only after redb's recovery.
            verify(&self.backend())?;
            *rewrite_offset = None;
        }
        drop(rewrite_offset);

        if let Some(files) = &self.files {
            files.folder.mark_unclean().map_err(StorageError::Failed)?;
        }
        open_database(self.backend(), &self.backend())
    }

    /// Stops syncing the file in small steps, which only keep the journal's syncs from waiting long. The caller holds
    /// the journal's lock, so no such sync can be waiting.
    pub(super) fn pause_sync_steps(&self) -> Option<StepsPause> {
        self.files.as_ref().map(|files| files.steps.pause())
    }

    pub(super) fn was_unclean(&self) -> bool {
        self.unclean
    }

    /// Finishes a rewrite deferred by a full disk. Until then the journal must not be overwritten. It may hold the only
    /// durable copy of some writes.
    pub(super) fn make_writable(&self) -> Result<(), StorageError> {
        if lock(&self.rewrite_offset).is_none() {
            return Ok(());
        }
        if !self.has_space() {
            return Err(StorageError::Full);
        }
        self.with_database(Access::Write, |_| Ok(()))
    }

    pub(super) fn journal_file(&self, files: &TreeFiles) -> Result<WatchedFile, StorageError> {
        let may_hold_writes = self.unclean && self.had_journal && files.folder.has_key();
        let file = files.journal_file(may_hold_writes)?;
        Ok(WatchedFile::new(Arc::new(DataFile::new(file, files.steps.clone()))))
    }

    pub(super) fn state(&self) -> Result<FileState, StorageError> {
        self.with_database(Access::Read, |database| FileState::read(database, self.layout()))
    }

    pub(super) fn layout(&self) -> Layout {
        self.layout
    }

    fn backend(&self) -> WatchedFile {
        self.backend.clone()
    }

    /// Commits `writes`, which complete the journal's `generation`.
    pub(super) fn apply(&self, writes: &[Write], generation: Option<u64>) -> Result<(), StorageError> {
        let _scrub = lock(&self.scrub);
        self.update(|update| {
            if let Some(generation) = generation {
                update.state.applied = generation;
            }
            update.write(writes)
        })
    }

    /// Runs `work` in a write transaction, and commits it. The caller holds the lock of `scrub`.
    fn update(&self, work: impl Fn(&mut Update) -> Result<(), redb::Error>) -> Result<(), StorageError> {
        self.check()?;
        if !self.has_space() {
            return Err(StorageError::Full);
        }

        let removed = self.with_database(Access::Write, |database| {
            let mut update = Update::begin(database, self.layout())?;
            work(&mut update)?;
            update.commit()
        })?;
        self.queue_damaged(removed);
        Ok(())
    }

    /// Scans the snapshot that `begin` takes, merged with the newer writes that it returns.
    pub(super) fn scan_merged(
        &self,
        query: &Query,
        begin: impl Fn(&Database) -> Result<(ReadTransaction, Recent), redb::Error>,
    ) -> Result<Scan, StorageError> {
        self.with_database(Access::Read, |database| {
            let (snapshot, recent) = begin(database)?;
            let mut merge = Merge::new(recent, query.bytes_max);
            let damaged = self.layout().scan(&snapshot, query, |key, value| merge.push_stored(key, value))?;
            self.queue_damaged(damaged);
            Ok(merge.finish())
        })
    }

    /// Keeps the snapshot that `begin` takes open, and passes on what else it returns.
    pub(super) fn pin<T>(
        self: &Arc<Self>,
        begin: impl Fn(&Database) -> Result<(ReadTransaction, T), redb::Error>,
    ) -> Result<(Pinned, T), StorageError> {
        let _scrub = lock(&self.scrub);
        if self.open_snapshots.load(Ordering::Acquire) >= PINS_MAX {
            return Err(StorageError::TooManySnapshots);
        }

        let (transaction, taken) = self.with_database(Access::Read, begin)?;
        self.open_snapshots.fetch_add(1, Ordering::AcqRel);
        Ok((Pinned { transaction, store: self.clone() }, taken))
    }

    /// Queues damaged rows for the engine.
    fn queue_damaged(&self, rows: DamagedRows) {
        let mut damaged = lock(&self.damaged_rows);
        if damaged.len() + rows.len() > DAMAGED_ROWS_MAX {
            self.record_damage(StorageError::Corrupt(format!("more than {DAMAGED_ROWS_MAX} records do not verify")));
        } else {
            damaged.extend(rows);
        }
    }

    pub(super) fn begin_scrub(&self) {
        *lock(&self.scrub) = Some(ScrubPass::default());
    }

    /// Runs one step of the scrub, and repairs what it finds. Returns whether the scrub goes on.
    pub(super) fn advance_scrub(&self) -> Result<bool, StorageError> {
        let mut slot = lock(&self.scrub);
        let Some(pass) = &mut *slot else { return Ok(false) };

        // Reopening writes to the file, and a database in memory differs from it.
        let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
        if database.as_ref().is_none_or(|opened| opened.is_read_only) {
            return Err(StorageError::Full);
        }
        let progress = pass.step(&self.backend(), self.layout()).map_err(|error| self.record_damage(error))?;
        drop(database);

        match progress {
            Progress::More => {}
            Progress::Damaged(table, keys) => {
                tracing::warn!(?table, records = keys.len(), "the scrub found damaged records in {FILE_NAME}");
                self.update(|update| keys.iter().try_for_each(|key| update.repair(table, key)))?;
            }
            Progress::Done => *slot = None,
        }
        Ok(slot.is_some())
    }

    pub(super) fn is_full(&self) -> bool {
        self.full.load(Ordering::Acquire)
    }

    /// Makes an external I/O failure fatal for this store too.
    pub(super) fn escalate(&self, error: StorageError) -> StorageError {
        if let StorageError::Failed(error) = error { self.fail(error) } else { error }
    }

    /// Runs the body of a background thread. A panic fails the store and returns false.
    pub(super) fn supervise(&self, thread: &str, work: impl FnOnce()) -> bool {
        let has_panicked = catch_unwind(AssertUnwindSafe(work)).is_err();
        if has_panicked {
            let error = io::Error::other(format!("the {thread} thread panicked, which is a bug in knot"));
            tracing::error!("{error}");
            self.fail(error);
        }
        !has_panicked
    }

    /// Fails if the store is damaged, has failed or is closed.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        if let Some(damage) = self.damage() {
            return Err(damage);
        }
        if let Some(error) = self.failed.get() {
            return Err(StorageError::Failed(clone_error(error)));
        }
        match self.closed.get() {
            Some(()) => Err(StorageError::Closed),
            None => Ok(()),
        }
    }

    /// Runs `work` on the database, which it reopens if needed. `work` may be retried, since one fault fails all
    /// running transactions.
    fn with_database<T>(
        &self,
        access: Access,
        work: impl Fn(&Database) -> Result<T, redb::Error>,
    ) -> Result<T, StorageError> {
        let mut is_reopened = false;
        for _ in 0..ATTEMPTS_MAX {
            self.check()?;
            let database = self.database.read().unwrap_or_else(PoisonError::into_inner);
            let Some(open) = database.as_ref() else {
                drop(database);
                self.reopen()?;
                is_reopened = true;
                continue;
            };

            // The disk may have room by now, so try once to open the real file.
            if open.is_read_only && access == Access::Write {
                drop(database);
                if is_reopened {
                    return Err(StorageError::Full);
                }
                self.shut_database()?;
                continue;
            }

            let error = match quiet::catch(|| work(&open.database)) {
                Some(Ok(done)) => return Ok(done),
                Some(Err(error)) => error,
                None => return Err(self.record_damage(redb_panicked())),
            };
            let cause = self.recoverable_cause(error)?;

            // redb must be reopened after any I/O error.
            drop(database);
            self.shut_database()?;
            if cause == RecoverableCause::DiskFull {
                self.full.store(true, Ordering::Release);
                return Err(StorageError::Full);
            }
        }
        Err(StorageError::Full)
    }

    /// Finds out why a transaction has failed. A failed disk or damage ends the store, and is returned as the error.
    fn recoverable_cause(&self, error: redb::Error) -> Result<RecoverableCause, StorageError> {
        // Leave the fault for concurrent callers. Reopening clears it.
        let is_full = match &*self.backend().fault() {
            Some(Fault::Failed(error)) => return Err(self.fail(clone_error(error))),
            Some(Fault::Full) => true,
            None => false,
        };

        if matches!(error, redb::Error::PreviousIo) {
            Ok(RecoverableCause::EarlierFault)
        } else if is_full {
            Ok(RecoverableCause::DiskFull)
        } else {
            Err(self.record_damage(from_redb_error(error)))
        }
    }

    /// Closes the database until its next use. It holds the lock throughout, since closing may write and truncate.
    fn shut_database(&self) -> Result<(), StorageError> {
        let mut database = self.database.write().unwrap_or_else(PoisonError::into_inner);
        shut(database.take().map(|opened| opened.database))
    }

    fn fail(&self, error: io::Error) -> StorageError {
        self.failed.get_or_init(|| clone_error(&error));
        StorageError::Failed(error)
    }

    /// Ends the store and stops all writes to its file, if `error` reports damage. Returns `error`.
    fn record_damage(&self, error: StorageError) -> StorageError {
        if let StorageError::Corrupt(why) = &error {
            self.damage.get_or_init(|| why.clone());
            self.backend().freeze();
        }
        error
    }

    fn reopen(&self) -> Result<(), StorageError> {
        let mut database = self.database.write().unwrap_or_else(PoisonError::into_inner);
        self.check()?;
        if database.is_some() {
            return Ok(());
        }

        if let Some(Fault::Failed(error)) = self.backend().take_fault() {
            return Err(self.fail(error));
        }
        let (opened, _) = self.open_writable_or_read_only().map_err(|error| self.escalate(error))?;
        *database = Some(opened);
        Ok(())
    }

    /// Whether a write is worth trying. After a full disk, it probes for room first.
    fn has_space(&self) -> bool {
        if !self.full.load(Ordering::Acquire) {
            return true;
        }

        let space = self.files.as_ref().is_none_or(|files| files.folder.can_allocate());
        self.full.store(!space, Ordering::Release);
        space
    }
}

impl Storage for RedbStorage {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        self.apply(&batches.concat(), None)
    }

    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        self.scan_merged(query, |database| Ok((database.begin_read()?, Recent::new())))
    }

    fn close(&self) -> Result<(), StorageError> {
        let mut database = self.database.write().unwrap_or_else(PoisonError::into_inner);
        self.check()?;
        self.closed.get_or_init(|| ());
        if let Some(Fault::Failed(error)) = self.backend().take_fault() {
            return Err(self.fail(error));
        }

        let closed = shut(database.take().map(|opened| opened.database));
        drop(database);
        closed?;

        // The shutdown is clean only if no rewrite is left over from an unclean one.
        let is_rewritten = lock(&self.rewrite_offset).is_none();
        self.backend().check_fault()?;
        match &self.files {
            Some(files) if is_rewritten => files.folder.mark_clean().map_err(StorageError::Failed),
            // The folder stays marked unclean.
            Some(_) => Ok(()),
            None if is_rewritten => Ok(()),
            // There is no folder to record that a full disk has prevented the rewrite, so the caller must know.
            None => Err(StorageError::Full),
        }
    }

    fn mark_retired(&self) -> Result<(), StorageError> {
        self.files.as_ref().map_or(Ok(()), |files| files.folder.mark_retired())
    }

    fn size_bytes(&self) -> u64 {
        self.backend().len().unwrap_or(0)
    }

    fn damage(&self) -> Option<StorageError> {
        self.damage.get().cloned().map(StorageError::Corrupt)
    }

    fn has_failed(&self) -> bool {
        self.failed.get().is_some()
    }

    fn take_damaged(&self) -> Vec<(Table, Bytes)> {
        std::mem::take(&mut *lock(&self.damaged_rows)).into_iter().collect()
    }
}

/// A read transaction that stays open for a snapshot. It counts towards [`PINS_MAX`].
#[derive(Debug)]
pub(super) struct Pinned {
    transaction: ReadTransaction,
    store: Arc<RedbStorage>,
}

impl Pinned {
    pub(super) fn scan(&self, query: &Query, recent: Recent) -> Result<Scan, StorageError> {
        self.store.check()?;
        let mut merge = Merge::new(recent, query.bytes_max);
        let scan = || self.store.layout().scan(&self.transaction, query, |key, value| merge.push_stored(key, value));
        let scanned = quiet::catch(scan).ok_or_else(redb_panicked)?;
        let damaged = scanned.map_err(|error| StorageError::Failed(io::Error::other(error.to_string())))?;

        self.store.queue_damaged(damaged);
        Ok(merge.finish())
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        self.store.open_snapshots.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Drop for RedbStorage {
    fn drop(&mut self) {
        if let Err(error) = self.shut_database() {
            tracing::error!(%error, "cannot close the data file");
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// Why a transaction has failed, if the store can go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecoverableCause {
    DiskFull,
    /// redb has refused it because of an earlier I/O error, so it is worth a retry.
    EarlierFault,
}

/// Creates missing tables and returns the format found. `watched` underlies `backend`.
fn open_database(backend: impl StorageBackend, watched: &WatchedFile) -> Result<(Database, Option<u32>), StorageError> {
    let (database, found) = watched.run(|| {
        let database = Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(backend)?;
        let found = read_format(&database)?;
        match found {
            None => Layout::Checked.create(&database)?,
            Some(FORMAT_OLDEST) => Layout::Plain.create(&database)?,
            Some(_) => {}
        }
        Ok((database, found))
    })?;

    match found {
        None | Some(FORMAT_OLDEST..=FORMAT_CHECKED) => Ok((database, found)),
        Some(found) => {
            shut(Some(database))?;
            Err(StorageError::Version { found, known: FORMAT_CHECKED })
        }
    }
}

/// Closes a database, and reports a panic of redb as damage.
fn shut(database: Option<Database>) -> Result<(), StorageError> {
    quiet::catch(|| drop(database)).ok_or_else(redb_panicked)
}

#[cfg(test)]
mod tests;
