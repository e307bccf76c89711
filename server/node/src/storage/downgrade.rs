//! Converts the data of a stopped server back to format 2 or 3.
//!
//! Both formats are a redb file, the *tree*. Format 2 is *plain*, and format 3 is *checked*: it adds checksums. The
//! downgrade copies all rows into a new file, and then renames that into place.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::storage::{Table, VALUE_PREFIX};

use super::error::StorageError;
use super::folder::Folder;
use super::layout::{DataLocation, install_tree, open_segments};
use super::names::{DAMAGED_PREFIX, FILE_NAME, SALVAGED_KEY, SEGMENTS_NAME, TRIMMED_KEY};
use super::store::{Storage, for_each_row};
use super::tree::{self, FORMAT_CHECKED, FORMAT_PLAIN, TreeFiles, TreeStore};

/// Snapshots are a cache. The release of format 2 writes its own.
const SNAPSHOT_PREFIX: &[u8] = b"snapshot/";

/// Why a downgrade failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DowngradeError {
    /// The folder has no data file.
    #[error("{} does not exist; name the server's configuration with --config", .0.display())]
    NoData(PathBuf),
    /// Format 2 needs the complete history of every document.
    #[error(
        "this server has dropped history, which format {FORMAT_PLAIN} cannot express; keep this version, or restore all servers from backups taken before the upgrade"
    )]
    Trimmed,
    /// The release of format 2 does not heal documents, and no copy may lack rows unnoticed.
    #[error("some documents may be damaged; run the server until `knot status` lists none, then stop it and retry")]
    Damaged,
    /// No release has this format.
    #[error("cannot convert to format {0}: release 4524b05 has format 2, and release 4847fd2 has format 3")]
    Format(u32),
    /// The data cannot be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Rewrites the data in `data_dir` in format 2 or 3. An interruption leaves the data as it was.
///
/// Only format 3 can express dropped history and damaged documents.
///
/// # Errors
/// When a server uses the folder, the format is unknown or cannot express the data, or the disk is full or fails.
pub fn downgrade_to(data_dir: &Path, format: u32) -> Result<(), DowngradeError> {
    if ![FORMAT_PLAIN, FORMAT_CHECKED].contains(&format) {
        return Err(DowngradeError::Format(format));
    }
    if ![FILE_NAME, SEGMENTS_NAME].iter().any(|name| data_dir.join(name).exists()) {
        return Err(DowngradeError::NoData(data_dir.join(FILE_NAME)));
    }

    let folder = Arc::new(Folder::claim(data_dir)?);
    let location = DataLocation::in_folder(data_dir)?;
    let files = TreeFiles::new(folder.clone());
    let store: Box<dyn Storage> = if location == DataLocation::Tree {
        Box::new(TreeStore::open_for(&files, false)?)
    } else {
        Box::new(open_segments(&folder, location, false)?)
    };

    let copied = tree::write_data(&files, format, |insert| copy_rows(&*store, format, insert));
    let closed = store.close();
    drop(store);

    let installed = copied.and_then(|()| {
        closed?;
        Ok(install_tree(&folder, location)?)
    });
    // The new file still has its temporary name only if a step has failed.
    files.remove_new_file();
    installed
}

/// Passes `insert` all rows that belong into `format`.
fn copy_rows(
    store: &dyn Storage,
    format: u32,
    insert: &mut dyn FnMut(Table, Bytes, Bytes) -> Result<(), StorageError>,
) -> Result<(), DowngradeError> {
    for table in Table::ALL {
        for_each_row(store, (table, Bytes::new(), Bytes::new()), |key, value| {
            if table != Table::Meta || keeps_meta_row(format, &key, &value)? {
                insert(table, key, value)?;
            }
            Ok::<_, DowngradeError>(())
        })?;
    }

    // A scan skips damaged rows, so the copy would lack them.
    if store.take_damaged().is_empty() { Ok(()) } else { Err(DowngradeError::Damaged) }
}

/// Whether the copy gets this row of [`Table::Meta`]. Fails if `format` cannot express what the row says.
fn keeps_meta_row(format: u32, key: &[u8], value: &[u8]) -> Result<bool, DowngradeError> {
    let is_plain = format == FORMAT_PLAIN;
    let is_cache = key.starts_with(VALUE_PREFIX) || (is_plain && key.starts_with(SNAPSHOT_PREFIX));
    if is_cache {
        return Ok(false);
    }
    if is_plain && key == TRIMMED_KEY {
        return Err(DowngradeError::Trimmed);
    }

    let is_damage_report = key.starts_with(DAMAGED_PREFIX);
    if is_plain && (key == SALVAGED_KEY || is_damage_report) {
        return Err(DowngradeError::Damaged);
    }
    // Earlier releases cannot read the empty row that stands for a lost report.
    if is_damage_report && value.is_empty() {
        return Err(DowngradeError::Damaged);
    }
    Ok(true)
}
