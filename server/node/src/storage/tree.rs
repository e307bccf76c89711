//! The store of formats 2 and 3: a redb file behind a journal.
//!
//! A server uses it only until it has [converted](super::migration) its data, and `knot downgrade` writes it. Damage in
//! the file is found and salvaged by reading redb's pages, which is why redb's version is pinned.
//!
//! A commit is appended to the *journal*, a write-ahead log, and later copied into the redb file, the *tree*. Format 2
//! is *plain*, and format 3 is *checked*: it adds a checksum to each value. A start is *unclean* if the last run did
//! not close the files.
//!
//! [`TreeStore`] is the running store. The functions here work on whole files: they read the format, write a new *data
//! file* (the redb file), or open the data without changing it on disk.

mod backend;
mod checksum;
mod files;
mod journal;
mod maintenance;
mod merge;
mod new_file;
mod overlaid;
mod overlay;
mod pages;
mod redb;
mod salvage;
mod scrub;
mod tables;
#[cfg(test)]
mod tests;
mod verify;

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use ::redb::StorageBackend;
use bytes::Bytes;
use knot_engine::storage::Table;

pub use self::backend::CACHE_BYTES;
use self::backend::{DataFile, SyncSteps, WatchedFile};
pub(super) use self::files::TreeFiles;
use self::journal::Journal;
use self::new_file::NewFile;
pub(super) use self::overlaid::TreeStore;
pub use self::redb::RedbStorage;
pub use self::salvage::salvage;
use self::tables::{FORMAT, FORMAT_KEY, FileState, Layout};
pub(super) use self::tables::{FORMAT_CHECKED, FORMAT_PLAIN};
use self::verify::Scratch;
use super::error::{LostFile, StorageError};
use super::folder::{length, unavailable};
use super::names::{FILE_NAME, FORMAT_VERSION, JOURNAL_NAME};
use super::secrets::NODE_KEY_FILE;
use super::store::Storage;

/// The format that the data file claims. `None` if the file is missing, empty or damaged there.
pub(super) fn stored_format(data_dir: &Path) -> Result<Option<u32>, StorageError> {
    let Some(file) = open_copy_on_write(&data_dir.join(FILE_NAME))? else { return Ok(None) };
    salvage::stored_format(&*file)
}

/// Writes the *marker* of a converted folder: a data file that holds only [`FORMAT_VERSION`]. Earlier releases refuse
/// that version. Without any data file, they would start empty.
pub(super) fn write_marker(files: &TreeFiles) -> Result<(), StorageError> {
    let file = WatchedFile::new(files.new_file()?);
    file.run(|| {
        let mut database = ::redb::Builder::new().create_with_backend(file.clone())?;
        let transaction = database.begin_write()?;
        transaction.open_table(FORMAT)?.insert(FORMAT_KEY, FORMAT_VERSION)?;
        transaction.commit()?;

        database.compact()?;
        drop(database);
        Ok(file.sync_data()?)
    })?;

    // redb reports no failure while it closes, so ask the `WatchedFile`, which has recorded any.
    file.check_fault()
}

/// Writes a new data file of format 2 or 3. `fill` calls its argument with the table, key and value of each row.
/// Key order is fastest.
pub(super) fn write_data<E: From<StorageError>>(
    files: &TreeFiles,
    format: u32,
    fill: impl FnOnce(&mut dyn FnMut(Table, Bytes, Bytes) -> Result<(), StorageError>) -> Result<(), E>,
) -> Result<(), E> {
    // Syncing in small steps only helps a waiting journal sync, and there is none here.
    let _pause = files.steps.pause();
    let layout = if format == FORMAT_PLAIN { Layout::Plain } else { Layout::Checked };
    let mut file = NewFile::create(files.new_file()?, layout)?;
    fill(&mut |table, key, value| file.insert(table, vec![(key, value)]))?;
    file.finish(None)?;
    Ok(())
}

/// Verifies the data file and the journal, and opens them so that all writes stay in memory.
pub(super) fn open_in_memory(data_dir: &Path, unclean: bool) -> Result<RedbStorage, StorageError> {
    let incomplete = |lost| StorageError::Incomplete { data_dir: data_dir.to_owned(), lost };
    let data =
        open_copy_on_write(&data_dir.join(FILE_NAME))?.ok_or_else(|| incomplete(LostFile::Data { empty: false }))?;
    // Only the journal is opened as `unclean`. For the tree, that would rewrite the whole file into memory.
    let tree = RedbStorage::on_backend(data, false)?;

    let FileState { journal_key, applied, .. } = tree.state()?;
    match open_copy_on_write(&data_dir.join(JOURNAL_NAME))? {
        Some(journal) => {
            let (_, unapplied) = Journal::open(WatchedFile::new(journal), journal_key, applied, unclean)?;
            tree.commit(&[&unapplied])?;
        }
        // The node key shows that a server has run here, and its last commits may have been only in the journal.
        None if unclean && data_dir.join(NODE_KEY_FILE).exists() => return Err(incomplete(LostFile::Journal)),
        None => {}
    }
    Ok(tree)
}

/// Opens a file so that writes to it stay in memory. Returns `None` if it is missing or empty.
fn open_copy_on_write(path: &Path) -> Result<Option<Arc<Scratch>>, StorageError> {
    let Some(bytes @ 1..) = length(path) else { return Ok(None) };
    let file = File::open(path).map_err(|error| unavailable(path, error))?;
    let backend = WatchedFile::new(Arc::new(DataFile::new(file, SyncSteps::default())));
    Ok(Some(Arc::new(Scratch::over(&backend, bytes))))
}
