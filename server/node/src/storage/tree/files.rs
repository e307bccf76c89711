//! The data file and the journal in a data folder.
//!
//! In formats 2 and 3, the data file is a redb database, and the journal is its write-ahead log.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::sync::Arc;

use super::backend::{DataFile, SyncSteps};
use super::journal::JOURNAL_BYTES;
use super::new_file::NewFile;
use super::tables::Layout;
use crate::os;
use crate::storage::error::{LostFile, StorageError};
use crate::storage::folder::{Folder, length, no_space_or, refuse_unfinished_restore, unavailable, was_used};
use crate::storage::names::{ACCEPT_LOSS_NAME, FILE_NAME, JOURNAL_NAME, NEW_FILE_NAME};

/// Opens, creates and replaces these files. A new data file has a temporary name until it is complete.
#[derive(Clone, Debug)]
pub(in crate::storage) struct TreeFiles {
    pub(super) folder: Arc<Folder>,
    /// Makes the files sync a little at a time, so that no single sync takes long.
    pub(super) steps: SyncSteps,
}

impl TreeFiles {
    pub(in crate::storage) fn new(folder: Arc<Folder>) -> Self {
        Self { folder, steps: SyncSteps::default() }
    }

    /// Opens the data file, and says whether it existed. Creates it on a first start or after an accepted loss.
    pub(super) fn data_file(&self) -> Result<(File, bool), StorageError> {
        let path = self.folder.path().join(FILE_NAME);
        self.remove_new_file();

        let bytes = length(&path);
        let existed = bytes.is_some_and(|bytes| bytes > 0);
        if !existed {
            self.allow_empty_start(LostFile::Data { empty: bytes.is_some() })?;
            self.create_data_file()?;
        }

        let file = OpenOptions::new().read(true).write(true).open(&path).map_err(|error| unavailable(&path, error))?;
        Ok((file, existed))
    }

    /// Fails with `lost` unless this is the first start, or an operator has accepted the loss of the data.
    fn allow_empty_start(&self, lost: LostFile) -> Result<(), StorageError> {
        refuse_unfinished_restore(self.folder.path())?;
        if !was_used(self.folder.path()) {
            self.folder.report_first_start();
            return Ok(());
        }
        if !self.folder.accepts_loss() {
            return Err(self.folder.incomplete(lost));
        }

        tracing::warn!(
            "{FILE_NAME} is lost and {ACCEPT_LOSS_NAME} exists: starting with no data; a cluster member recovers it from its peers"
        );
        self.folder.set_aside(&[FILE_NAME, JOURNAL_NAME])
    }

    /// Opens or creates the journal. It `is_needed` if it may hold writes that the data file lacks; its loss then needs
    /// the operator's consent.
    pub(super) fn journal_file(&self, is_needed: bool) -> Result<File, StorageError> {
        let path = self.folder.path().join(JOURNAL_NAME);
        if is_needed && length(&path).is_none_or(|bytes| bytes == 0) {
            if !self.folder.accepts_loss() {
                return Err(self.folder.incomplete(LostFile::Journal));
            }
            tracing::warn!("{JOURNAL_NAME} is lost and {ACCEPT_LOSS_NAME} exists: starting without the latest writes");
        }

        let mut options = OpenOptions::new();
        let opened = options.read(true).write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = opened.and_then(|file| self.folder.sync().map(|()| file));
        file.map_err(|error| no_space_or(error, |error| unavailable(&path, error)))
    }

    /// Drops the journal from the page cache. A full read has cached it in folios of up to 2 MiB, which Linux would
    /// then walk on every block write.
    pub(super) fn uncache_journal(&self) {
        if let Ok(file) = File::open(self.folder.path().join(JOURNAL_NAME)) {
            os::uncache(&file);
        }
    }

    /// Sets the damaged journal aside, and creates an empty one.
    pub(super) fn replace_journal(&self) -> Result<(), StorageError> {
        self.folder.set_aside(&[JOURNAL_NAME])?;
        let file = self.journal_file(false)?;
        file.set_len(JOURNAL_BYTES as u64).and_then(|()| file.sync_all()).map_err(StorageError::Failed)
    }

    pub(super) fn create_data_file(&self) -> Result<(), StorageError> {
        NewFile::create(self.new_file()?, Layout::Checked)?.finish(None)?;
        self.install_new_file()
    }

    /// Creates an empty file under the temporary name.
    pub(super) fn new_file(&self) -> Result<Arc<DataFile>, StorageError> {
        let new_path = self.folder.path().join(NEW_FILE_NAME);
        let mut options = OpenOptions::new();
        let opened = options.read(true).write(true).create(true).truncate(true).mode(0o600).open(&new_path);
        let file = opened.map_err(|error| no_space_or(error, |error| unavailable(&new_path, error)))?;

        // If root restores or downgrades, the server's user must still own the data.
        if rustix::process::geteuid().is_root()
            && let Ok(owner) =
                fs::metadata(self.folder.path().join(FILE_NAME)).or_else(|_| fs::metadata(self.folder.path()))
        {
            let owned = std::os::unix::fs::fchown(&file, Some(owner.uid()), Some(owner.gid()));
            if let Err(error) = owned {
                tracing::warn!(%error, "cannot give the new data file its owner");
            }
        }
        Ok(Arc::new(DataFile::new(file, self.steps.clone())))
    }

    /// Makes the new file the data file, atomically and durably.
    pub(in crate::storage) fn install_new_file(&self) -> Result<(), StorageError> {
        let renamed = fs::rename(self.folder.path().join(NEW_FILE_NAME), self.folder.path().join(FILE_NAME));
        renamed.map_err(|error| no_space_or(error, StorageError::Failed))?;
        self.folder.sync().map_err(StorageError::Failed)
    }

    pub(in crate::storage) fn remove_new_file(&self) {
        let _ = fs::remove_file(self.folder.path().join(NEW_FILE_NAME));
    }
}
