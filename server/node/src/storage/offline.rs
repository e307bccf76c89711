//! Reads what is left of a store that no server has open. It never changes the folder.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use super::error::StorageError;
use super::folder::LOCK_NAME;
use super::names::{FILE_NAME, FORMAT_VERSION, NEW_SEGMENTS_NAME, SEGMENTS_NAME};
use super::segments::{COPY_NAMES, Directory, Replayed, SegmentId, SegmentStore, Tuning};
use super::store::Storage;
use super::tree::stored_format;

/// The intact rows of a store, and its losses.
#[doc(hidden)]
#[derive(Debug)]
pub struct OfflineStore {
    store: SegmentStore,
    /// The folder that holds the segments.
    pub path: PathBuf,
    /// The files that do not verify, as sentences.
    pub problems: Vec<String>,
    /// Set if commits are lost. The records up to this sequence number are doubtful.
    pub doubted_until: Option<u64>,
}

impl OfflineStore {
    /// Reads the store in `folder`, which is a data folder or a folder of segments.
    pub fn open(folder: &Path) -> Result<Self, StorageError> {
        let path = find_segments(folder).map_err(|source| StorageError::Unavailable { path: folder.into(), source })?;
        refuse_running_server(&path)?;

        let directory = Directory::open_to_read(&path)
            .map_err(|source| StorageError::Unavailable { path: path.clone(), source })?;
        let replayed = Replayed::read(directory)?;
        let problems = replayed.problems();
        let doubted_until = replayed.doubted_until()?;
        Ok(Self { store: SegmentStore::new(replayed, Tuning::REAL), path, problems, doubted_until })
    }

    /// The intact rows. They can only be read.
    #[must_use]
    pub fn storage(&self) -> &dyn Storage {
        &self.store
    }
}

/// Returns `folder` itself or its subfolder, whichever holds the segments.
fn find_segments(folder: &Path) -> io::Result<PathBuf> {
    let mut files = std::fs::read_dir(folder)?.flatten();
    if files.any(|file| file.file_name().to_str().is_some_and(is_store_file)) {
        return Ok(folder.to_owned());
    }

    let segments = folder.join(SEGMENTS_NAME);
    if segments.exists() {
        return Ok(segments);
    }

    // Beside data of an earlier format, `segments.new` is unfinished or outdated.
    if matches!(stored_format(folder), Ok(Some(format)) if format < FORMAT_VERSION) {
        return Err(io::Error::other(format!(
            "its data is in {FILE_NAME}, in an earlier format; `knot server --check` verifies that, and a start converts it"
        )));
    }

    let new_segments = folder.join(NEW_SEGMENTS_NAME);
    if new_segments.exists() {
        return Ok(new_segments);
    }
    Err(io::Error::other("it holds no segments; name a data folder, or a folder of segments"))
}

fn is_store_file(name: &str) -> bool {
    COPY_NAMES.contains(&name) || SegmentId::from_file_name(name).is_some()
}

/// A running server changes its files while they are read, which would look like damage.
fn refuse_running_server(segments: &Path) -> Result<(), StorageError> {
    let Ok(segments) = segments.canonicalize() else { return Ok(()) };
    if !segments.ends_with(SEGMENTS_NAME) {
        return Ok(());
    }

    let Some(data_dir) = segments.parent() else { return Ok(()) };
    let Ok(lock) = File::open(data_dir.join(LOCK_NAME)) else { return Ok(()) };
    if matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        return Err(StorageError::Locked { data_dir: data_dir.to_owned(), pid: None });
    }
    Ok(())
}
