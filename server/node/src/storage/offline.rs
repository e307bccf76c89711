//! Reads what is left of a store that no server has open. It never changes the folder.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use super::error::StorageError;
use super::folder::{LOCK_NAME, length};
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
    /// `folder` is a data folder, or a folder of segments.
    pub fn open(folder: &Path) -> Result<Self, StorageError> {
        let path = find_segments(folder).map_err(|source| StorageError::Unavailable { path: folder.into(), source })?;
        refuse_running_server(&path)?;
        let directory = Directory::open_to_read(&path);
        let replayed =
            Replayed::read(directory.map_err(|source| StorageError::Unavailable { path: path.clone(), source })?)?;
        let (problems, doubted_until) = (replayed.problems(), replayed.doubted_until()?);
        Ok(Self { store: SegmentStore::new(replayed, Tuning::REAL), path, problems, doubted_until })
    }

    /// It can only be read.
    #[must_use]
    pub fn storage(&self) -> &dyn Storage {
        &self.store
    }
}

fn find_segments(folder: &Path) -> io::Result<PathBuf> {
    let is_ours = |name: &str| COPY_NAMES.contains(&name) || SegmentId::of_file(name).is_some();
    let mut files = std::fs::read_dir(folder)?.flatten();
    if files.any(|file| file.file_name().to_str().is_some_and(is_ours)) {
        return Ok(folder.to_owned());
    }
    let has = |name: &str| length(&folder.join(name)).is_some();
    let has_earlier_format =
        !has(SEGMENTS_NAME) && stored_format(folder).is_ok_and(|format| format.is_some_and(|it| it < FORMAT_VERSION));
    match [SEGMENTS_NAME, NEW_SEGMENTS_NAME].into_iter().find(|name| has(name)) {
        Some(name) if !has_earlier_format => Ok(folder.join(name)),
        _ if has_earlier_format => Err(io::Error::other(format!(
            "its data is in {FILE_NAME}, in an earlier format; `knot server --check` verifies that, and a start converts it"
        ))),
        _ => Err(io::Error::other("it holds no segments; name a data folder, or a folder of segments")),
    }
}

/// A running server changes its files while they are read, which would look like damage.
fn refuse_running_server(segments: &Path) -> Result<(), StorageError> {
    let Ok(segments) = segments.canonicalize() else { return Ok(()) };
    let Some(data_dir) = segments.parent().filter(|_| segments.ends_with(SEGMENTS_NAME)) else { return Ok(()) };
    match File::open(data_dir.join(LOCK_NAME)).map(|lock| lock.try_lock_shared()) {
        Ok(Err(TryLockError::WouldBlock)) => Err(StorageError::Locked { data_dir: data_dir.to_owned(), pid: None }),
        Ok(_) | Err(_) => Ok(()),
    }
}
