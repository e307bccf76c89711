//! Writes a file under a temporary name, so that a crash never leaves half a backup.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use knot_node::os::sync_anywhere;

/// The suffix of a file that is still being written.
pub(super) const PARTIAL: &str = ".partial";

/// A private file that gets its name only when it is complete and durable.
pub(crate) struct PartialFile {
    pub(crate) file: File,
    partial: PathBuf,
    path: PathBuf,
}

impl PartialFile {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file()) {
            return Err(io::Error::other("it is not a regular file; name a file, or - for standard output"));
        }

        let path = std::path::absolute(path)?;
        let partial = with_suffix(&path, PARTIAL);
        remove_leftover(&partial)?;
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial)?;
        // The lock tells other processes that this file is no leftover. Some network file systems have no locks.
        let _ = file.try_lock();
        Ok(Self { file, partial, path })
    }

    /// Syncs the file, gives it its name, and syncs the folder.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        sync_anywhere(&self.file)?;
        fs::rename(&self.partial, &self.path)?;
        // Another process may use the partial name next, so `drop` must not delete it.
        self.partial.clear();
        self.path.parent().map_or(Ok(()), |folder| sync_anywhere(&File::open(folder)?))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.partial);
    }
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.to_owned();
    path.as_mut_os_string().push(suffix);
    path
}

/// Deletes the partial file of a writer that has ended. A running writer still holds its lock.
pub(super) fn remove_leftover(partial: &Path) -> io::Result<()> {
    match File::open(partial).map(|file| file.try_lock()) {
        Ok(Err(TryLockError::WouldBlock)) => {
            Err(io::Error::other(format!("another process is writing {}", partial.display())))
        }
        Ok(_) => fs::remove_file(partial),
        Err(_) => Ok(()),
    }
}
