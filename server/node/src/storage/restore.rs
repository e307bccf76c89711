//! Fills an unused data folder.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

use knot_engine::storage::Write;

use super::error::StorageError;
use super::folder::{Folder, LOCK_NAME, NEW_FILE_NAME, RESTORING_NAME};
use super::names::{FILE_NAME, JOURNAL_NAME, RETIRED_NAME, SERVER_FILE};
use super::new_file::NewFile;
use super::secrets::NODE_KEY_FILE;
use super::tables::Layout;

/// Rows arrive in random order, and large transactions rewrite fewer pages.
const TRANSACTION_BYTES: usize = 32 << 20;

/// Stores the batches that `next` returns. The data file appears only when it is complete.
pub fn restore<E: From<StorageError>>(
    data_dir: &Path,
    mut next: impl FnMut() -> Result<Option<Vec<Write>>, E>,
) -> Result<(), E> {
    let folder = claim_unused(data_dir)?;
    let (mark, _pause) = (data_dir.join(RESTORING_NAME), folder.steps.pause());
    let is_retry = mark.exists();
    let mut fill = || {
        let marked = fs::write(&mark, "").and_then(|()| folder.sync());
        marked.map_err(|source| StorageError::Unavailable { path: mark.clone(), source })?;
        let file = folder.new_file()?;
        inherit_owner(data_dir, NEW_FILE_NAME)?;
        let mut file = NewFile::create(file, Layout::Checked)?.with_transactions_of(TRANSACTION_BYTES);
        while let Some(writes) = next()? {
            writes.into_iter().try_for_each(|write| file.write(write))?;
        }
        file.finish(None)?;
        folder.install_new_file()?;
        Ok(folder.end().map_err(StorageError::Failed)?)
    };
    let filled = fill().inspect_err(|_| folder.remove_new_file());
    if filled.is_ok() || !is_retry {
        // Beside a data file, the mark has no effect.
        let _ = fs::remove_file(&mark);
    }
    filled
}

fn claim_unused(data_dir: &Path) -> Result<Folder, StorageError> {
    let folder = Folder::claim(data_dir)?;
    inherit_owner(data_dir, LOCK_NAME)?;
    let mut names = [FILE_NAME, JOURNAL_NAME, NODE_KEY_FILE, SERVER_FILE, RETIRED_NAME].into_iter();
    let Some(name) = names.find(|name| data_dir.join(name).exists()) else { return Ok(folder) };
    let source =
        io::Error::other(format!("it contains {name}, and a restore needs an unused folder; move its files away"));
    Err(StorageError::Unavailable { path: data_dir.to_owned(), source })
}

/// If root restores, the server's user must still own the data.
fn inherit_owner(data_dir: &Path, name: &str) -> Result<(), StorageError> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let path = data_dir.join(name);
    let owned = fs::metadata(data_dir).and_then(|folder| lchown(&path, Some(folder.uid()), Some(folder.gid())));
    owned.map_err(|source| StorageError::Unavailable { path, source })
}
