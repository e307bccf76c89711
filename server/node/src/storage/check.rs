//! Verifies a data folder without changing it.

use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::Access;

use super::backend::{DataFile, SyncSteps, Watched};
use super::error::{LostFile, StorageError};
use super::folder::{
    CLEAN, LOCK_BYTES_MAX, LOCK_NAME, folder_unavailable, length, refuse_unfinished_restore, unavailable,
};
use super::journal::Journal;
use super::names::{ACCEPT_LOSS_NAME, FILE_NAME, JOURNAL_NAME, SERVER_FILE};
use super::redb::RedbStorage;
use super::secrets::NODE_KEY_FILE;
use super::store::Storage;
use super::tables::FileState;
use super::verify::Scratch;

/// A folder that a server can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FolderState {
    /// No server has stored data here.
    Unused,
    /// A server is running, so the data was not read.
    InUse,
    /// The data file and the journal are intact.
    Verified,
    /// Data is missing or damaged, and [`ACCEPT_LOSS_NAME`] exists.
    LossAccepted,
}

/// Checks permissions, format and checksums. No server can start on the folder meanwhile.
///
/// # Errors
/// If the folder is not writable, or its data is incomplete, damaged or too new.
pub fn check_folder(data_dir: &Path) -> Result<FolderState, StorageError> {
    inspect_folder(data_dir, |_| Ok(()))
}

/// Like [`check_folder`]. If the data is intact, `inspect` receives it as the next start would find it. Writes to that
/// store stay in memory.
///
/// # Errors
/// Those of [`check_folder`] and of `inspect`.
pub fn inspect_folder(
    data_dir: &Path,
    mut inspect: impl FnMut(&dyn Storage) -> Result<(), StorageError>,
) -> Result<FolderState, StorageError> {
    check_permissions(data_dir)?;
    let lock_path = data_dir.join(LOCK_NAME);
    let (lock, mut mark) = (File::open(&lock_path).ok(), String::new());
    if let Some(lock) = &lock {
        match lock.try_lock_shared() {
            Ok(()) => drop(lock.take(LOCK_BYTES_MAX).read_to_string(&mut mark)),
            Err(TryLockError::WouldBlock) => return Ok(FolderState::InUse),
            Err(TryLockError::Error(error)) => return Err(unavailable(&lock_path, error)),
        }
    }
    match check_data(data_dir, mark.lines().last() != Some(CLEAN), &mut inspect) {
        Err(StorageError::Corrupt(_) | StorageError::Incomplete { .. }) if data_dir.join(ACCEPT_LOSS_NAME).exists() => {
            Ok(FolderState::LossAccepted)
        }
        outcome => outcome,
    }
}

/// Checks that this user can write to `dir` or create it, and writes nothing.
///
/// # Errors
/// With the nearest existing path.
pub fn check_writable(dir: &Path) -> Result<(), (&Path, io::Error)> {
    let existing = dir.ancestors().find(|path| path.exists() || path.is_symlink()).unwrap_or(Path::new("."));
    if !existing.exists() {
        return Err((existing, io::Error::new(io::ErrorKind::NotFound, "it is a link to a missing folder")));
    }
    if !existing.is_dir() {
        return Err((existing, io::ErrorKind::NotADirectory.into()));
    }
    rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK).map_err(|error| (existing, error.into()))
}

fn check_permissions(data_dir: &Path) -> Result<(), StorageError> {
    check_writable(data_dir).map_err(|(path, error)| {
        if error.kind() == io::ErrorKind::PermissionDenied {
            return folder_unavailable(data_dir, error);
        }
        let is_file = error.kind() == io::ErrorKind::NotADirectory;
        unavailable(path, if is_file { io::Error::other("it is a file; name a folder as data_dir") } else { error })
    })?;
    let files = [LOCK_NAME, FILE_NAME, JOURNAL_NAME].map(|name| data_dir.join(name));
    files.iter().filter(|file| file.exists()).try_for_each(|file| {
        if file.is_dir() {
            return Err(unavailable(file, io::ErrorKind::IsADirectory.into()));
        }
        rustix::fs::access(file, Access::READ_OK | Access::WRITE_OK).map_err(|error| unavailable(file, error.into()))
    })
}

fn check_data(
    data_dir: &Path,
    unclean: bool,
    inspect: &mut dyn FnMut(&dyn Storage) -> Result<(), StorageError>,
) -> Result<FolderState, StorageError> {
    let has = |name: &str| data_dir.join(name).exists();
    let incomplete = |lost| Err(StorageError::Incomplete { data_dir: data_dir.to_owned(), lost });
    let Some(data) = scratch(&data_dir.join(FILE_NAME))? else {
        refuse_unfinished_restore(data_dir)?;
        let was_used = has(NODE_KEY_FILE) || has(SERVER_FILE);
        return if was_used { incomplete(LostFile::Data { empty: has(FILE_NAME) }) } else { Ok(FolderState::Unused) };
    };
    // Opened as unclean, the whole file would be rewritten into memory.
    let tree = RedbStorage::on_backend(data, false)?;
    let FileState { journal_key, applied, .. } = tree.state()?;
    match scratch(&data_dir.join(JOURNAL_NAME))? {
        Some(journal) => tree.commit(&[&Journal::open(Watched::new(journal), journal_key, applied, unclean)?.1])?,
        None if unclean && has(NODE_KEY_FILE) => return incomplete(LostFile::Journal),
        None => {}
    }
    inspect(&tree)?;
    Ok(FolderState::Verified)
}

/// `None` if the file is missing or empty.
fn scratch(path: &Path) -> Result<Option<Arc<Scratch>>, StorageError> {
    let Some(bytes @ 1..) = length(path) else { return Ok(None) };
    let file = File::open(path).map_err(|error| unavailable(path, error))?;
    Ok(Some(Arc::new(Scratch::over(&Watched::new(Arc::new(DataFile::new(file, SyncSteps::default()))), bytes))))
}
