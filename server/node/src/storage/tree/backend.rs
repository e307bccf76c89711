//! A redb backend that records I/O faults. A full disk is recoverable and other faults are fatal, but redb does not
//! distinguish them.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use redb::StorageBackend;

use crate::quiet;
use crate::storage::error::{StorageError, clone_error, full_or_failed, is_no_space};

/// redb's cache, for data of formats 2 and 3.
pub const CACHE_BYTES: usize = 8 << 20;
const REWRITE_BYTES: usize = 256 << 10;
/// The size of one of the [`SyncSteps`].
const UNSYNCED_WRITES_MAX: usize = 128;

/// An I/O error that the file has returned to redb.
#[derive(Debug)]
pub(super) enum Fault {
    Full,
    Failed(io::Error),
}

impl From<Fault> for StorageError {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Full => Self::Full,
            Fault::Failed(error) => Self::Failed(error),
        }
    }
}

/// A file that remembers its worst fault. It outlives the database, which must be reopened after any failure.
#[derive(Clone, Debug)]
pub(super) struct WatchedFile {
    inner: Arc<dyn StorageBackend>,
    fault: Arc<Mutex<Option<Fault>>>,
    is_frozen: Arc<RwLock<bool>>,
}

impl WatchedFile {
    pub(super) fn new(inner: Arc<dyn StorageBackend>) -> Self {
        Self { inner, fault: Arc::default(), is_frozen: Arc::default() }
    }

    /// Runs calls to redb, and maps their error or panic to its cause.
    pub(super) fn run<T>(&self, work: impl FnOnce() -> Result<T, redb::Error>) -> Result<T, StorageError> {
        let done = quiet::catch(work).ok_or_else(redb_panicked)?;
        done.map_err(|error| match self.take_fault() {
            Some(fault) => StorageError::from(fault),
            None => from_redb_error(error),
        })
    }

    /// Rejects further writes. redb writes on close, which must not touch a damaged or replaced file.
    pub(super) fn freeze(&self) {
        *self.is_frozen.write().unwrap_or_else(PoisonError::into_inner) = true;
    }

    /// Runs a write or a truncation, unless the file is frozen.
    fn change(&self, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let is_frozen = self.is_frozen.read().unwrap_or_else(PoisonError::into_inner);
        if *is_frozen {
            return Err(io::Error::other("the file is no longer in use"));
        }
        change().inspect_err(|error| self.record_fault(error))
    }

    pub(super) fn take_fault(&self) -> Option<Fault> {
        self.fault().take()
    }

    /// Takes the fault, if there is one, and returns it as an error.
    pub(super) fn check_fault(&self) -> Result<(), StorageError> {
        match self.take_fault() {
            Some(fault) => Err(fault.into()),
            None => Ok(()),
        }
    }

    pub(super) fn fault(&self) -> MutexGuard<'_, Option<Fault>> {
        self.fault.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Rewrites the file in place and syncs, advancing `offset` so that a retry can resume.
    ///
    /// After a failed sync, the page cache may hold data that no later sync writes (Rebello et al., "Can Applications
    /// Recover from fsync Failures?", ATC 2020). Zero chunks are skipped: they hold no redb page and are mostly holes.
    pub(super) fn rewrite(&self, offset: &mut u64) -> Result<(), StorageError> {
        self.write_back(offset).map_err(full_or_failed)?;
        self.inner.sync_data().map_err(StorageError::Failed)
    }

    fn write_back(&self, offset: &mut u64) -> io::Result<()> {
        let end = self.inner.len()?;
        let mut buffer = vec![0; REWRITE_BYTES];
        while *offset < end {
            let left = usize::try_from(end - *offset).unwrap_or(usize::MAX);
            let chunk = &mut buffer[..left.min(REWRITE_BYTES)];
            self.inner.read(*offset, chunk)?;
            if chunk.iter().any(|byte| *byte != 0) {
                self.inner.write(*offset, chunk)?;
            }
            *offset += chunk.len() as u64;
        }
        Ok(())
    }

    fn record_fault(&self, error: &io::Error) {
        if is_no_space(error) {
            self.fault().get_or_insert(Fault::Full);
        } else {
            self.record_failure(error);
        }
    }

    /// Replaces any earlier fault: redb ignores a full disk on early writes, so a worse fault may follow.
    fn record_failure(&self, error: &io::Error) {
        *self.fault() = Some(Fault::Failed(clone_error(error)));
    }
}

impl StorageBackend for WatchedFile {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.inner.read(offset, out).inspect_err(|error| {
            // An error without an OS code is a read past the end, which means damage.
            if error.raw_os_error().is_some() {
                self.record_fault(error);
            }
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(|| self.inner.set_len(len))
    }

    // Any failed sync is fatal, even on a full disk: pages were dropped.
    fn sync_data(&self) -> io::Result<()> {
        self.inner.sync_data().inspect_err(|error| self.record_failure(error))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.change(|| self.inner.write(offset, data))
    }
}

/// Makes files sync in small steps, so that a journal sync does not wait behind a whole checkpoint.
///
/// The steps cost throughput, so they pause while no journal sync can be waiting.
#[derive(Clone, Debug, Default)]
pub(super) struct SyncSteps {
    pauses: Arc<AtomicUsize>,
}

/// Pauses the [`SyncSteps`] until it is dropped.
#[derive(Debug)]
pub(super) struct StepsPause(SyncSteps);

impl SyncSteps {
    pub(super) fn pause(&self) -> StepsPause {
        self.pauses.fetch_add(1, Ordering::Relaxed);
        StepsPause(self.clone())
    }

    fn is_due(&self, unsynced_writes: usize) -> bool {
        unsynced_writes >= UNSYNCED_WRITES_MAX && self.pauses.load(Ordering::Relaxed) == 0
    }
}

impl Drop for StepsPause {
    fn drop(&mut self) {
        self.0.pauses.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A real file as a redb backend. It takes no file lock, since the folder is locked.
#[derive(Debug)]
pub(super) struct DataFile {
    file: File,
    steps: SyncSteps,
    unsynced_writes: AtomicUsize,
    /// Makes all later syncs fail too, because the kernel reports a failed sync only once.
    failed_sync: Mutex<Option<io::Error>>,
}

impl DataFile {
    pub(super) fn new(file: File, steps: SyncSteps) -> Self {
        Self { file, steps, unsynced_writes: AtomicUsize::new(0), failed_sync: Mutex::default() }
    }
}

impl StorageBackend for DataFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut failed = self.failed_sync.lock().unwrap_or_else(PoisonError::into_inner);
        self.unsynced_writes.store(0, Ordering::Relaxed);
        if let Some(error) = &*failed {
            return Err(clone_error(error));
        }
        self.file.sync_data().inspect_err(|error| *failed = Some(clone_error(error)))
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.steps.is_due(self.unsynced_writes.fetch_add(1, Ordering::Relaxed)) {
            // The next explicit sync reports any failure.
            let _ = self.sync_data();
        }
        self.file.write_all_at(data, offset)
    }
}

pub(super) fn redb_panicked() -> StorageError {
    StorageError::Corrupt("redb cannot parse the file".to_owned())
}

/// Maps an error that no backend fault caused.
pub(super) fn from_redb_error(error: redb::Error) -> StorageError {
    if let redb::Error::Io(error) = error {
        if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) {
            return StorageError::Corrupt(error.to_string());
        }
        return StorageError::Failed(error);
    }
    StorageError::Corrupt(error.to_string())
}
