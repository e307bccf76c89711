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

/// Each commit costs two syncs.
const COMMIT_BYTES: usize = 4 << 20;

/// Stores the batches that `next` returns. The data appears only when it is complete.
pub fn restore<E: From<StorageError>>(
    data_dir: &Path,
    mut next: impl FnMut() -> Result<Option<Vec<Write>>, E>,
) -> Result<(), E> {
    let (folder, mark) = (Arc::new(claim_unused(data_dir)?), data_dir.join(RESTORING_NAME));
    let is_retry = mark.exists();
    let mut fill = || {
        let marked = fs::write(&mark, "").and_then(|()| folder.sync());
        marked.map_err(|source| StorageError::Unavailable { path: mark.clone(), source })?;
        let (new, mut pending, mut bytes) = (NewSegments::create(&folder)?, Vec::new(), 0);
        while let Some(writes) = next()? {
            bytes += writes
                .iter()
                .map(|write| write.key.len() + write.value.as_ref().map_or(0, |it| it.len()))
                .sum::<usize>();
            pending.extend(writes);
            if bytes >= COMMIT_BYTES {
                new.fill(&[&std::mem::take(&mut pending)])?;
                bytes = 0;
            }
        }
        new.fill(&[&pending])?;
        Ok(new.install_closed()?)
    };
    let filled = fill();
    if filled.is_ok() || !is_retry {
        // Beside the data, the mark has no effect.
        let _ = fs::remove_file(&mark);
    }
    filled
}

fn claim_unused(data_dir: &Path) -> Result<Folder, StorageError> {
    let folder = Folder::claim(data_dir)?;
    inherit_owner(data_dir, LOCK_NAME)?;
    let mut names = [FILE_NAME, JOURNAL_NAME, SEGMENTS_NAME, NODE_KEY_FILE, SERVER_FILE, RETIRED_NAME].into_iter();
    let Some(name) = names.find(|name| data_dir.join(name).exists()) else { return Ok(folder) };
    let source =
        io::Error::other(format!("it contains {name}, and a restore needs an unused folder; move its files away"));
    Err(StorageError::Unavailable { path: data_dir.to_owned(), source })
}
