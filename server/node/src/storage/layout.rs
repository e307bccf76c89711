//! Which format a data folder has, and the renames that change it.
//!
//! Earlier formats keep the data in the *tree*: the B-tree file `knot.redb` and its journal. Format 4 keeps it in
//! *segments*, the files of the folder `segments`, which a *manifest* lists.
//!
//! `knot.redb` decides. In format 4 it is only a *marker*, which holds the number of the format so that earlier
//! releases refuse the folder. Renaming a file to that name is the one step that changes the format. A kill before or
//! after it therefore leaves one of these states:
//!
//! | `knot.redb` | `segments` | `segments.new` | The data is in |
//! |---|---|---|---|
//! | data | no | unfinished, outdated or none | `knot.redb` |
//! | marker | no | complete | `segments.new` |
//! | marker | yes | unfinished or none | `segments` |
//!
//! The next `knot.redb`, be it a marker or a tree, is first written as the *new file*, `knot.redb.new`.
//! `install_new_file` renames it.
//!
//! This module also opens the segments, and decides which damage a start accepts. To *replay* segments is to rebuild
//! the index from them. A *gap* is a part that cannot be read. It makes the loss *open-ended*: nothing says which rows
//! it held. An operator gives *consent* to a loss by creating the file `accept-data-loss`.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use knot_engine::storage::Write;

use super::error::{LostFile, StorageError};
use super::folder::{Folder, inherit_owner, length, no_space_or, refuse_unfinished_restore, unavailable, was_used};
use super::names::{ACCEPT_LOSS_NAME, FILE_NAME, FORMAT_VERSION, JOURNAL_NAME, NEW_SEGMENTS_NAME, SEGMENTS_NAME};
use super::segments::{COPY_NAMES as MANIFEST_NAMES, Directory, Replayed, SegmentId, SegmentStore, Tuning};
use super::store::Storage;
use super::tree::{self, TreeFiles};

/// Where a folder has its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DataLocation {
    /// The data is in `knot.redb`, in an earlier format.
    Tree,
    /// The data is in the folder `name`.
    Segments { name: &'static str, has_marker: bool },
    /// The folder is new, or has lost its data.
    Nothing { has_marker: bool },
}

impl DataLocation {
    /// Finds the data. Fails if its format is too new, or if the folder has data of two formats.
    pub(super) fn in_folder(data_dir: &Path) -> Result<Self, StorageError> {
        let format = tree::stored_format(data_dir)?;
        if let Some(found) = format
            && found > FORMAT_VERSION
        {
            return Err(StorageError::Version { found, known: FORMAT_VERSION });
        }
        let has_marker = format == Some(FORMAT_VERSION);

        if data_dir.join(SEGMENTS_NAME).exists() {
            if let Some(format) = format
                && !has_marker
            {
                let why = format!(
                    "it has data of format {format} in {FILE_NAME}, and data of format {FORMAT_VERSION} in {SEGMENTS_NAME}; move away what you do not want"
                );
                return Err(unavailable(data_dir, io::Error::other(why)));
            }
            return Ok(Self::Segments { name: SEGMENTS_NAME, has_marker });
        }

        if has_marker && data_dir.join(NEW_SEGMENTS_NAME).exists() {
            Ok(Self::Segments { name: NEW_SEGMENTS_NAME, has_marker })
        } else if !has_marker && length(&data_dir.join(FILE_NAME)).is_some_and(|bytes| bytes > 0) {
            Ok(Self::Tree)
        } else {
            Ok(Self::Nothing { has_marker })
        }
    }
}

/// The error for a used folder without data. It names the file of the format that the folder seems to have had.
pub(super) fn lost_data(data_dir: &Path) -> StorageError {
    let file = length(&data_dir.join(FILE_NAME));
    let had_tree = file == Some(0) || (file.is_none() && data_dir.join(JOURNAL_NAME).exists());
    let lost = if had_tree { LostFile::Data { empty: file.is_some() } } else { LostFile::Segments };
    StorageError::Incomplete { data_dir: data_dir.to_owned(), lost }
}

/// Reads the segments in the folder `name`. Unless the operator `accepts_loss`, a missing file is an error.
pub(super) fn replay(data_dir: &Path, name: &str, accepts_loss: bool) -> Result<Replayed, StorageError> {
    let incomplete = |lost| StorageError::Incomplete { data_dir: data_dir.to_owned(), lost };
    let path = data_dir.join(name);
    let has_manifest = MANIFEST_NAMES.iter().any(|copy| length(&path.join(copy)).is_some_and(|bytes| bytes > 0));

    let directory = Directory::open(&path).map_err(|error| unavailable(&path, error))?;
    let replayed = match Replayed::read(directory) {
        Err(StorageError::Failed(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(unavailable(&path, error));
        }
        Err(StorageError::Corrupt(_)) if !accepts_loss && !has_manifest => return Err(incomplete(LostFile::Segments)),
        replayed => replayed?,
    };
    replayed.ensure_identity()?;
    if accepts_loss {
        return Ok(replayed);
    }

    if !has_manifest {
        return Err(incomplete(LostFile::Manifest { count: replayed.count()? }));
    }
    if let Some(SegmentId { generation, part }) = replayed.losses.file {
        return Err(incomplete(LostFile::Segment { generation, part, count: replayed.count()? }));
    }
    Ok(replayed)
}

/// The error for a store that has lost commits. It says what an operator's consent would cost.
pub(super) fn lost_commits(replayed: &Replayed, damage: &str) -> StorageError {
    match replayed.count() {
        Ok(count) => StorageError::Corrupt(format!("{damage}; {count}")),
        Err(error) => error,
    }
}

/// Opens or creates a store of format 4. If damage has cost more than single rows, only a cluster member goes on without
/// the operator's consent. Only that consent gives up a whole store.
pub(super) fn open_segments(
    folder: &Arc<Folder>,
    location: DataLocation,
    is_clustered: bool,
) -> Result<SegmentStore, StorageError> {
    folder.mark_unclean().map_err(StorageError::Failed)?;
    let opened = match location {
        DataLocation::Segments { name, has_marker } => open_existing(folder, name, has_marker, is_clustered),
        DataLocation::Nothing { has_marker } => create(folder, has_marker),
        DataLocation::Tree => unreachable!("the caller opens that itself"),
    };

    let store = match opened {
        Err(StorageError::Corrupt(why)) if folder.accepts_loss() => {
            tracing::warn!(
                "the stored data is damaged ({why}): starting with no data; a cluster member recovers it from its peers"
            );
            let new = NewSegments::create(folder)?;
            folder.set_aside(&[SEGMENTS_NAME])?;
            new.install()?
        }
        Err(StorageError::Corrupt(why)) => {
            return Err(StorageError::Corrupt(format!("{why} (in {})", folder.path().display())));
        }
        opened => opened?,
    };

    store.finish_recovery()?;
    folder.forget_consent();
    Ok(store)
}

/// Creates an empty store. In a folder that has held data, that needs the operator's consent.
fn create(folder: &Arc<Folder>, has_marker: bool) -> Result<SegmentStore, StorageError> {
    refuse_unfinished_restore(folder.path())?;
    if !has_marker && !was_used(folder.path()) {
        folder.report_first_start();
    } else if folder.accepts_loss() {
        tracing::warn!(
            "the data is lost and {ACCEPT_LOSS_NAME} exists: starting with no data; a cluster member recovers it from its peers"
        );
        folder.set_aside(&[JOURNAL_NAME])?;
    } else {
        return Err(lost_data(folder.path()));
    }

    NewSegments::create(folder)?.install()
}

fn open_existing(
    folder: &Arc<Folder>,
    name: &str,
    has_marker: bool,
    is_clustered: bool,
) -> Result<SegmentStore, StorageError> {
    // A change of format was interrupted between its two renames.
    if name == NEW_SEGMENTS_NAME {
        rename(folder, NEW_SEGMENTS_NAME, SEGMENTS_NAME)?;
    }

    let mut replayed = replay(folder.path(), SEGMENTS_NAME, folder.accepts_loss())?;
    accept_or_refuse_damage(folder, &mut replayed, is_clustered)?;

    let files = TreeFiles::new(folder.clone());
    if has_marker {
        remove_tree_leftovers(folder, &files);
    } else if let Err(error) = restore_marker(folder, &files) {
        tracing::warn!(%error, "cannot restore {FILE_NAME}, which keeps earlier releases out of this folder");
    }
    Ok(SegmentStore::new(replayed, Tuning::REAL))
}

/// Decides whether the server may start with the damage that the replay has found.
fn accept_or_refuse_damage(folder: &Folder, replayed: &mut Replayed, is_clustered: bool) -> Result<(), StorageError> {
    let Some(damage) = replayed.damage() else { return Ok(()) };

    // The lost rows are known, so no older version returns, and the engine reports their documents.
    if !replayed.losses.is_open_ended() {
        tracing::warn!(records = replayed.lost_rows(), "the stored data is damaged ({damage}): salvaging the rest");
        return Ok(());
    }

    // A lost commit may have replaced the remaining rows. Only peers or the operator can confirm them.
    if !is_clustered && !folder.accepts_loss() {
        return Err(lost_commits(replayed, &damage));
    }

    tracing::warn!("the stored data is damaged ({damage}): {}", replayed.count()?);
    match keep_damaged_segments(folder, replayed) {
        Ok(aside) => tracing::warn!(to = %aside.display(), "kept the damaged files under another name"),
        Err(error) => tracing::warn!(%error, "cannot keep the damaged files"),
    }

    // Without peers, the consent has accepted the doubtful documents.
    if is_clustered {
        replayed.mark_doubtful()?;
    }
    Ok(())
}

fn restore_marker(folder: &Folder, files: &TreeFiles) -> Result<(), StorageError> {
    // A damaged file could be an earlier release's data, so it is kept.
    folder.set_aside(&[FILE_NAME, JOURNAL_NAME])?;
    tree::write_marker(files)?;
    files.install_new_file()
}

/// Keeps the manifests and the segments with gaps as they are now, in a new folder whose path it returns.
fn keep_damaged_segments(folder: &Folder, replayed: &Replayed) -> io::Result<PathBuf> {
    let aside = folder.next_damaged_path(SEGMENTS_NAME)?;
    DirBuilder::new().mode(0o700).create(&aside)?;

    for file in fs::read_dir(folder.path().join(SEGMENTS_NAME))? {
        let file = file?;
        let file_name = file.file_name();
        let Some(name) = file_name.to_str() else { continue };
        if !MANIFEST_NAMES.contains(&name) && !may_have_gap(name, replayed) {
            continue;
        }

        // A link is enough for a data file. The store overwrites its other files in place.
        let from = file.path();
        if from.extension().is_some_and(|extension| extension == "data") {
            fs::hard_link(from, aside.join(name))?;
        } else {
            fs::copy(from, aside.join(name))?;
        }
    }
    Ok(aside)
}

/// Whether a file belongs to a segment with a gap. Without a manifest, that can be any segment.
fn may_have_gap(name: &str, replayed: &Replayed) -> bool {
    let Some(id) = SegmentId::from_file_name(name) else { return false };
    replayed.losses.manifest.is_some() || replayed.losses.gaps.contains(&id)
}

/// Makes the complete `knot.redb.new` the folder's data. The store must be closed.
///
/// From format 4, this goes through the module's table from the bottom up, so a kill leaves one of its states.
pub(super) fn install_tree(folder: &Arc<Folder>, location: DataLocation) -> Result<(), StorageError> {
    // The new file needs no journal.
    folder.mark_clean().map_err(StorageError::Failed)?;

    if location != DataLocation::Tree {
        // Without the marker, `segments.new` would count as unfinished. Opening the store has tried to restore a
        // missing marker, so the disk is probably full.
        if !matches!(DataLocation::in_folder(folder.path())?, DataLocation::Segments { has_marker: true, .. }) {
            return Err(StorageError::Full);
        }
        remove_new_segments(folder)?;
        rename(folder, SEGMENTS_NAME, NEW_SEGMENTS_NAME)?;
    }

    let files = TreeFiles::new(folder.clone());
    files.install_new_file()?;

    // The new file has another key, so none of the journal's records would verify.
    remove_tree_leftovers(folder, &files);
    remove_new_segments(folder)
}

/// An unfinished store in `segments.new`. Dropping it removes the folder.
#[derive(Debug)]
pub(super) struct NewSegments {
    folder: Arc<Folder>,
    /// `None` once the installation has begun. The files may be the folder's data then, so a drop must keep them.
    store: Option<SegmentStore>,
}

impl NewSegments {
    /// Replaces any earlier unfinished store by an empty one.
    pub(super) fn create(folder: &Arc<Folder>) -> Result<Self, StorageError> {
        remove_new_segments(folder)?;
        let store = Self::create_files(folder).inspect_err(|_| Self::discard(folder))?;
        Ok(Self { folder: folder.clone(), store: Some(store) })
    }

    /// Creates `segments.new` with its manifest, and the marker under its temporary name.
    fn create_files(folder: &Arc<Folder>) -> Result<SegmentStore, StorageError> {
        let path = folder.path().join(NEW_SEGMENTS_NAME);
        let created = DirBuilder::new().mode(0o700).create(&path).and_then(|()| Directory::open(&path));
        let directory = created.map_err(|error| no_space_or(error, |error| unavailable(&path, error)))?;
        inherit_owner(folder.path(), NEW_SEGMENTS_NAME)?;
        SegmentStore::create(directory.clone())?;
        folder.sync().map_err(StorageError::Failed)?;

        tree::write_marker(&TreeFiles::new(folder.clone()))?;
        Ok(SegmentStore::new(Replayed::read(directory)?, Tuning::REAL))
    }

    pub(super) fn fill(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        self.store.as_ref().ok_or(StorageError::Closed)?.fill(batches)
    }

    /// Makes it the folder's data. After an error the folder has either format, so nothing may be written any more.
    pub(super) fn install(mut self) -> Result<SegmentStore, StorageError> {
        let store = self.store.take().ok_or(StorageError::Closed)?;
        let files = TreeFiles::new(self.folder.clone());

        files.install_new_file()?;
        rename(&self.folder, NEW_SEGMENTS_NAME, SEGMENTS_NAME)?;
        remove_tree_leftovers(&self.folder, &files);
        Ok(store)
    }

    pub(super) fn install_closed(self) -> Result<(), StorageError> {
        if let Some(store) = &self.store {
            store.close()?;
        }
        self.install().map(drop)
    }

    /// Removes an unfinished copy.
    pub(super) fn discard(folder: &Arc<Folder>) {
        TreeFiles::new(folder.clone()).remove_new_file();
        if let Err(error) = remove_new_segments(folder) {
            tracing::warn!(%error, "cannot remove an unfinished copy of the data");
        }
    }
}

impl Drop for NewSegments {
    fn drop(&mut self) {
        if self.store.take().is_some() {
            Self::discard(&self.folder);
        }
    }
}

fn rename(folder: &Folder, from: &str, to: &str) -> Result<(), StorageError> {
    let from = folder.path().join(from);
    let to = folder.path().join(to);
    fs::rename(&from, to).map_err(|error| no_space_or(error, |error| unavailable(&from, error)))?;
    folder.sync().map_err(StorageError::Failed)
}

fn remove_new_segments(folder: &Folder) -> Result<(), StorageError> {
    let path = folder.path().join(NEW_SEGMENTS_NAME);
    match fs::remove_dir_all(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(unavailable(&path, error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn remove_tree_leftovers(folder: &Folder, files: &TreeFiles) {
    files.remove_new_file();
    // If this fails, the next start tries again.
    let _ = fs::remove_file(folder.path().join(JOURNAL_NAME));
}
