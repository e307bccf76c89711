//! Verifies a data folder without changing it.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use rustix::fs::Access;

use super::error::StorageError;
use super::folder::{
    LOCK_NAME, folder_unavailable, refuse_unfinished_restore, shows_clean_shutdown, unavailable, was_used,
};
use super::layout::{DataLocation, lost_commits, lost_data, replay};
use super::names::{ACCEPT_LOSS_NAME, FILE_NAME, JOURNAL_NAME, SEGMENTS_NAME};
use super::segments::{SegmentStore, Tuning};
use super::store::Storage;
use super::tree;

/// A folder that a server can use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FolderState {
    /// No server has stored data here.
    Unused,
    /// A server is running, so the data was not read.
    InUse,
    /// The data is intact.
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

/// Like [`check_folder`]. If the data is intact, `inspect` receives it as the next start would find it. It must
/// only read.
///
/// # Errors
/// Those of [`check_folder`] and of `inspect`.
pub fn inspect_folder(
    data_dir: &Path,
    mut inspect: impl FnMut(&dyn Storage) -> Result<(), StorageError>,
) -> Result<FolderState, StorageError> {
    check_permissions(data_dir)?;

    let lock_path = data_dir.join(LOCK_NAME);
    let lock = File::open(&lock_path).ok();
    if let Some(lock) = &lock {
        match lock.try_lock_shared() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(FolderState::InUse),
            Err(TryLockError::Error(error)) => return Err(unavailable(&lock_path, error)),
        }
    }

    let unclean = !lock.as_ref().is_some_and(shows_clean_shutdown);
    let checked = check_data(data_dir, unclean, &mut inspect);
    if let Some(lock) = lock {
        // Closing is not enough, because a child process shares the lock until it has executed its program.
        let _ = lock.unlock();
    }

    match checked {
        Err(StorageError::Corrupt(_) | StorageError::Salvageable(_) | StorageError::Incomplete { .. })
            if data_dir.join(ACCEPT_LOSS_NAME).exists() =>
        {
            Ok(FolderState::LossAccepted)
        }
        outcome => outcome,
    }
}

/// Checks that this user can write to `dir` or create it, and writes nothing.
///
/// # Errors
/// If it cannot. The error comes with the nearest existing path.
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

    let segments = data_dir.join(SEGMENTS_NAME);
    check_writable(&segments).map_err(|(path, error)| unavailable(path, error))?;

    for name in [LOCK_NAME, FILE_NAME, JOURNAL_NAME] {
        let file = data_dir.join(name);
        if !file.exists() {
            continue;
        }
        if file.is_dir() {
            return Err(unavailable(&file, io::ErrorKind::IsADirectory.into()));
        }
        rustix::fs::access(&file, Access::READ_OK | Access::WRITE_OK)
            .map_err(|error| unavailable(&file, error.into()))?;
    }
    Ok(())
}

/// Verifies the data in whichever format it has, and passes it to `inspect` if it is intact.
fn check_data(
    data_dir: &Path,
    unclean: bool,
    inspect: &mut dyn FnMut(&dyn Storage) -> Result<(), StorageError>,
) -> Result<FolderState, StorageError> {
    match DataLocation::in_folder(data_dir)? {
        DataLocation::Tree => inspect(&tree::open_in_memory(data_dir, unclean)?)?,
        DataLocation::Segments { name, .. } => {
            let replayed = replay(data_dir, name, false)?;
            match replayed.damage() {
                // Whole commits are lost, so it is unknown which rows they held.
                Some(damage) if replayed.losses.is_open_ended() => return Err(lost_commits(&replayed, &damage)),
                Some(damage) => return Err(StorageError::Salvageable(damage)),
                None => inspect(&SegmentStore::new(replayed, Tuning::REAL))?,
            }
        }
        DataLocation::Nothing { has_marker } => {
            refuse_unfinished_restore(data_dir)?;
            // The marker is the file `knot.redb` of format 4. It shows that the folder has had data.
            return if has_marker || was_used(data_dir) { Err(lost_data(data_dir)) } else { Ok(FolderState::Unused) };
        }
    }
    Ok(FolderState::Verified)
}
