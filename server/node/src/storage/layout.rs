//! Which format a data folder has, and the renames that change it.
//!
//! `knot.redb` decides. In format 4 it is only a *marker*, and renaming a file to that name is the one step that changes
//! the format. A kill before or after it therefore leaves one of these states:
//!
//! | `knot.redb` | `segments` | `segments.new` | The data is in |
//! |---|---|---|---|
//! | data | no | unfinished, outdated or none | `knot.redb` |
//! | marker | no | complete | `segments.new` |
//! | marker | yes | unfinished or none | `segments` |

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;

use knot_engine::storage::Write;

use super::error::{LostFile, StorageError};
use super::folder::{Folder, inherit_owner, length, no_space_or, refuse_unfinished_restore, unavailable, was_used};
use super::names::{ACCEPT_LOSS_NAME, FILE_NAME, FORMAT_VERSION, JOURNAL_NAME, NEW_SEGMENTS_NAME, SEGMENTS_NAME};
use super::segments::{COPY_NAMES, Directory, Replayed, SegmentId, SegmentStore, Tuning};
use super::store::Storage;
use super::tree::{self, TreeFiles};

/// Where a folder has its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Found {
    Tree,
    Segments { name: &'static str, has_marker: bool },
    Nothing { has_marker: bool },
}

impl Found {
    pub(super) fn in_folder(data_dir: &Path) -> Result<Self, StorageError> {
        let (format, has) = (tree::stored_format(data_dir)?, |name| data_dir.join(name).exists());
        let has_marker = format == Some(FORMAT_VERSION);
        match format {
            Some(found) if found > FORMAT_VERSION => Err(StorageError::Version { found, known: FORMAT_VERSION }),
            Some(format) if !has_marker && has(SEGMENTS_NAME) => {
                let why = format!(
                    "it has data of format {format} in {FILE_NAME}, and data of format {FORMAT_VERSION} in {SEGMENTS_NAME}; move away what you do not want"
                );
                Err(unavailable(data_dir, io::Error::other(why)))
            }
            _ if has(SEGMENTS_NAME) => Ok(Self::Segments { name: SEGMENTS_NAME, has_marker }),
            _ if has_marker && has(NEW_SEGMENTS_NAME) => Ok(Self::Segments { name: NEW_SEGMENTS_NAME, has_marker }),
            _ if !has_marker && length(&data_dir.join(FILE_NAME)).is_some_and(|bytes| bytes > 0) => Ok(Self::Tree),
            _ => Ok(Self::Nothing { has_marker }),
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
    let (path, incomplete) =
        (data_dir.join(name), |lost| StorageError::Incomplete { data_dir: data_dir.to_owned(), lost });
    let has_manifest = COPY_NAMES.iter().any(|copy| length(&path.join(copy)).is_some_and(|bytes| bytes > 0));
    let replayed = match Replayed::read(Directory::open(&path).map_err(|error| unavailable(&path, error))?) {
        Err(StorageError::Failed(error)) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(unavailable(&path, error));
        }
        Err(StorageError::Corrupt(_)) if !accepts_loss && !has_manifest => return Err(incomplete(LostFile::Segments)),
        replayed => replayed?,
    };
    replayed.ensure_identity()?;
    match replayed.losses.file {
        _ if accepts_loss => Ok(replayed),
        _ if !has_manifest => Err(incomplete(LostFile::Manifest { count: replayed.count()? })),
        Some(SegmentId { generation, part }) => {
            Err(incomplete(LostFile::Segment { generation, part, count: replayed.count()? }))
        }
        None => Ok(replayed),
    }
}

/// The error for a store that has lost commits. It says what an operator's consent would cost.
pub(super) fn lost_commits(replayed: &Replayed, damage: &str) -> StorageError {
    replayed.count().map_or_else(|error| error, |count| StorageError::Corrupt(format!("{damage}; {count}")))
}

/// Opens or creates a store of format 4. If damage has cost more than single rows, only a cluster member goes on without
/// the operator's consent. Only that consent gives up a whole store.
pub(super) fn open_segments(
    folder: &Arc<Folder>,
    found: Found,
    is_clustered: bool,
) -> Result<SegmentStore, StorageError> {
    folder.begin().map_err(StorageError::Failed)?;
    let opened = match found {
        Found::Segments { name, has_marker } => open_existing(folder, name, has_marker, is_clustered),
        Found::Nothing { has_marker } => create(folder, has_marker),
        Found::Tree => unreachable!("the caller opens that itself"),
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
    if name == NEW_SEGMENTS_NAME {
        rename(folder, NEW_SEGMENTS_NAME, SEGMENTS_NAME)?;
    }
    let mut replayed = replay(folder.path(), SEGMENTS_NAME, folder.accepts_loss())?;
    match replayed.damage() {
        None => {}
        Some(damage) if !replayed.losses.is_open_ended() => {
            tracing::warn!(records = replayed.lost_rows(), "the stored data is damaged ({damage}): salvaging the rest");
        }
        Some(damage) if is_clustered || folder.accepts_loss() => {
            tracing::warn!("the stored data is damaged ({damage}): {}", replayed.count()?);
            keep_damaged_segments(folder, &replayed);
            // Without peers, the consent has accepted the doubtful documents.
            if is_clustered {
                replayed.mark_doubtful()?;
            }
        }
        Some(damage) => return Err(lost_commits(&replayed, &damage)),
    }
    let files = TreeFiles::of(folder.clone());
    if has_marker {
        remove_tree_leftovers(folder, &files);
    } else {
        // A damaged file could be an earlier release's data.
        let restored = folder.set_aside(&[FILE_NAME, JOURNAL_NAME]).and_then(|()| tree::write_marker(&files));
        if let Err(error) = restored.and_then(|()| files.install_new_file()) {
            tracing::warn!(%error, "cannot restore {FILE_NAME}, which keeps earlier releases out of this folder");
        }
    }
    Ok(SegmentStore::new(replayed, Tuning::REAL))
}

/// Keeps the manifests and the segments with gaps as they are now. Without a manifest, that can be any segment.
fn keep_damaged_segments(folder: &Folder, replayed: &Replayed) {
    let is_kept = |name: &str| {
        let has_gap = |id| replayed.losses.manifest.is_some() || replayed.losses.gaps.contains(&id);
        COPY_NAMES.contains(&name) || SegmentId::of_file(name).is_some_and(has_gap)
    };
    let keep = || {
        let aside = folder.aside(SEGMENTS_NAME)?;
        DirBuilder::new().mode(0o700).create(&aside)?;
        for file in fs::read_dir(folder.path().join(SEGMENTS_NAME))? {
            let (from, name) = file.map(|file| (file.path(), file.file_name()))?;
            // The store writes its other files in place.
            match name.to_str().filter(|name| is_kept(name)) {
                Some(name) if from.extension().is_some_and(|it| it == "data") => fs::hard_link(from, aside.join(name))?,
                Some(name) => drop(fs::copy(from, aside.join(name))?),
                None => {}
            }
        }
        io::Result::Ok(aside)
    };
    match keep() {
        Ok(aside) => tracing::warn!(to = %aside.display(), "kept the damaged files under another name"),
        Err(error) => tracing::warn!(%error, "cannot keep the damaged files"),
    }
}

/// Makes the complete `knot.redb.new` the folder's data. The store must be closed.
pub(super) fn install_tree(folder: &Arc<Folder>, found: Found) -> Result<(), StorageError> {
    // The new file needs no journal.
    folder.end().map_err(StorageError::Failed)?;
    if found != Found::Tree {
        // Without the marker, `segments.new` would count as unfinished.
        if !matches!(Found::in_folder(folder.path())?, Found::Segments { has_marker: true, .. }) {
            return Err(StorageError::Full);
        }
        remove_new_segments(folder)?;
        rename(folder, SEGMENTS_NAME, NEW_SEGMENTS_NAME)?;
    }
    let files = TreeFiles::of(folder.clone());
    files.install_new_file()?;
    // The new file has another key, so none of the journal's records would verify.
    remove_tree_leftovers(folder, &files);
    remove_new_segments(folder)
}

/// An unfinished store in `segments.new`. Dropping it removes the folder.
#[derive(Debug)]
pub(super) struct NewSegments {
    folder: Arc<Folder>,
    /// `None` once it may be the folder's data.
    store: Option<SegmentStore>,
}

impl NewSegments {
    pub(super) fn create(folder: &Arc<Folder>) -> Result<Self, StorageError> {
        let path = folder.path().join(NEW_SEGMENTS_NAME);
        remove_new_segments(folder)?;
        let create = || -> Result<SegmentStore, StorageError> {
            let created = DirBuilder::new().mode(0o700).create(&path).and_then(|()| Directory::open(&path));
            let directory = created.map_err(|error| no_space_or(error, |error| unavailable(&path, error)))?;
            inherit_owner(folder.path(), NEW_SEGMENTS_NAME)?;
            SegmentStore::create(directory.clone())?;
            folder.sync().map_err(StorageError::Failed)?;
            tree::write_marker(&TreeFiles::of(folder.clone()))?;
            Ok(SegmentStore::new(Replayed::read(directory)?, Tuning::REAL))
        };
        let store = create().inspect_err(|_| Self::discard(folder))?;
        Ok(Self { folder: folder.clone(), store: Some(store) })
    }

    pub(super) fn fill(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        self.store.as_ref().map_or(Err(StorageError::Closed), |store| store.fill(batches))
    }

    /// Makes it the folder's data. After an error the folder has either format, so nothing may be written any more.
    pub(super) fn install(mut self) -> Result<SegmentStore, StorageError> {
        let (store, files) = (self.store.take().ok_or(StorageError::Closed)?, TreeFiles::of(self.folder.clone()));
        files.install_new_file()?;
        rename(&self.folder, NEW_SEGMENTS_NAME, SEGMENTS_NAME)?;
        remove_tree_leftovers(&self.folder, &files);
        Ok(store)
    }

    pub(super) fn install_closed(self) -> Result<(), StorageError> {
        self.store.as_ref().map_or(Ok(()), Storage::close)?;
        self.install().map(drop)
    }

    /// Removes an unfinished copy.
    pub(super) fn discard(folder: &Arc<Folder>) {
        TreeFiles::of(folder.clone()).remove_new_file();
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
    let (from, to) = (folder.path().join(from), folder.path().join(to));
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
    // The next start tries again.
    let _ = fs::remove_file(folder.path().join(JOURNAL_NAME));
}
