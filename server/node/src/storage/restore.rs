//! Fills an unused data folder.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use knot_engine::storage::Write;

use super::error::StorageError;
use super::folder::{Folder, LOCK_NAME, RESTORING_NAME, inherit_owner};
use super::layout::NewSegments;
use super::names::{FILE_NAME, JOURNAL_NAME, RETIRED_NAME, SEGMENTS_NAME, SERVER_FILE};
use super::secrets::NODE_KEY_FILE;
use super::store::size_of_write;

/// Each commit costs two syncs.
const COMMIT_BYTES: usize = 4 << 20;

/// Stores the batches that `next` returns. The data appears only when it is complete.
pub fn restore<E: From<StorageError>>(
    data_dir: &Path,
    next: impl FnMut() -> Result<Option<Vec<Write>>, E>,
) -> Result<(), E> {
    let folder = Arc::new(lock_unused(data_dir)?);
    let guard_file = data_dir.join(RESTORING_NAME);
    let is_retry = guard_file.exists();

    let filled = fill_guarded(&folder, &guard_file, next);

    // If a retry fails, the guard file of the interrupted restore must stay.
    if filled.is_ok() || !is_retry {
        // Beside the data, the guard file has no effect.
        let _ = fs::remove_file(&guard_file);
    }
    filled
}

/// Creates `guard_file`, which keeps a server from starting empty if this process is killed, and then writes the store.
fn fill_guarded<E: From<StorageError>>(
    folder: &Arc<Folder>,
    guard_file: &Path,
    mut next: impl FnMut() -> Result<Option<Vec<Write>>, E>,
) -> Result<(), E> {
    let marked = fs::write(guard_file, "").and_then(|()| folder.sync());
    marked.map_err(|source| StorageError::Unavailable { path: guard_file.to_owned(), source })?;

    let segments = NewSegments::create(folder)?;
    let mut pending: Vec<Write> = Vec::new();
    let mut pending_bytes = 0;
    while let Some(writes) = next()? {
        pending_bytes += writes.iter().map(size_of_write).sum::<usize>();
        pending.extend(writes);
        if pending_bytes >= COMMIT_BYTES {
            segments.fill(&[&std::mem::take(&mut pending)])?;
            pending_bytes = 0;
        }
    }

    segments.fill(&[&pending])?;
    Ok(segments.install_closed()?)
}

/// Locks the folder, and fails if a server has used it.
fn lock_unused(data_dir: &Path) -> Result<Folder, StorageError> {
    let folder = Folder::claim(data_dir)?;
    inherit_owner(data_dir, LOCK_NAME)?;

    let mut names = [FILE_NAME, JOURNAL_NAME, SEGMENTS_NAME, NODE_KEY_FILE, SERVER_FILE, RETIRED_NAME].into_iter();
    let Some(name) = names.find(|name| data_dir.join(name).exists()) else { return Ok(folder) };
    let source =
        io::Error::other(format!("it contains {name}, and a restore needs an unused folder; move its files away"));
    Err(StorageError::Unavailable { path: data_dir.to_owned(), source })
}
