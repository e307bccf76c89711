//! Storage errors.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::names::{ACCEPT_LOSS_NAME, FILE_NAME, JOURNAL_NAME, SEGMENTS_NAME};
use super::segments::SegmentId;

/// A storage failure.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// Another process has locked the folder.
    #[error("{} is in use by another knot server{}", data_dir.display(), Pid(*pid))]
    Locked {
        /// The folder.
        data_dir: PathBuf,
        /// The lock holder, if known.
        pid: Option<u32>,
    },
    /// The disk or quota is full. Nothing changed.
    #[error("no space left for the data")]
    Full,
    /// The process lacks the descriptors or the memory to open a file. Nothing changed.
    #[error("cannot open a data file: {0}")]
    Exhausted(#[source] io::Error),
    /// A write or sync failed with unknown outcome.
    #[error("the disk failed: {0}")]
    Failed(#[source] io::Error),
    /// The data is damaged.
    #[error(
        "the stored data is damaged: {0}; restore the data folder from one backup, or create an empty file {ACCEPT_LOSS_NAME} in the data folder and restart without the damaged data (a cluster member recovers it from its peers)"
    )]
    Corrupt(String),
    /// Single records are damaged. Only a check reports this, because a start salvages the rest.
    #[error(
        "the stored data is damaged: {0}; the server would start, and list the affected documents as damaged (a cluster member recovers them from its peers); on a standalone server, restore a backup to get them back"
    )]
    Salvageable(String),
    /// A required file is missing or empty.
    #[error("{}", incomplete(data_dir, *lost))]
    Incomplete {
        /// The folder.
        data_dir: PathBuf,
        /// The file.
        lost: LostFile,
    },
    /// The format is unsupported.
    #[error("the data has format {found}, and this version of knot knows up to {known}")]
    Version {
        /// The format found.
        found: u32,
        /// The newest supported format.
        known: u32,
    },
    /// The folder cannot be created or opened.
    #[error("cannot open {}: {source}", path.display())]
    Unavailable {
        /// The path.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The store is closed.
    #[error("the store is closed")]
    Closed,
    /// The limit of concurrent snapshots is reached.
    #[error("too many backups are running")]
    TooManySnapshots,
}

/// A file missing from a used data folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LostFile {
    /// The data file of formats 2 and 3.
    Data {
        /// The file exists but is empty.
        empty: bool,
    },
    /// The journal of formats 2 and 3.
    Journal,
    /// The folder of segments, or its manifest.
    Segments,
    /// The data file of one segment.
    #[non_exhaustive]
    Segment {
        /// The first number in the file's name.
        generation: u32,
        /// The second number in the file's name.
        part: u32,
        /// What a start without it would cost.
        count: LossCount,
    },
    /// Both copies of the manifest, while the segments can be read.
    #[non_exhaustive]
    Manifest {
        /// What a start without it would cost.
        count: LossCount,
    },
}

/// The documents of a damaged store, system records included. It displays as a sentence for an operator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LossCount {
    /// Live documents whose records all verify.
    pub kept: u64,
    /// Those among them that a lost write may have changed or deleted.
    pub doubtful: u64,
    /// Documents that lack some of their records.
    pub damaged: u64,
    /// More documents may be lost, of which nothing is left.
    pub is_open_ended: bool,
}

impl std::fmt::Display for LossCount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a start keeps {} documents, and gives up {} damaged ones", self.kept, self.damaged)?;
        if self.is_open_ended {
            write!(f, " and any that only the lost writes held")?;
        }
        if self.doubtful > 0 {
            write!(
                f,
                "; of those kept, {} are doubtful: a lost write may have changed or deleted them",
                self.doubtful
            )?;
        }
        Ok(())
    }
}

/// The message of [`StorageError::Incomplete`].
fn incomplete(data_dir: &Path, lost: LostFile) -> String {
    let (name, state, alternative) = match lost {
        LostFile::Data { empty: true } => (FILE_NAME.to_owned(), "is empty", NO_DATA),
        LostFile::Data { empty: false } => (FILE_NAME.to_owned(), "is missing", NO_DATA),
        LostFile::Journal => (JOURNAL_NAME.to_owned(), "is missing or empty", "start without the latest writes"),
        LostFile::Segments => (SEGMENTS_NAME.to_owned(), "is missing or has no manifest", NO_DATA),
        LostFile::Manifest { .. } => (SEGMENTS_NAME.to_owned(), "has no manifest", "start with the segments it has"),
        LostFile::Segment { generation, part, .. } => (
            format!("{SEGMENTS_NAME}/{}", SegmentId { generation, part }.data_name()),
            "is missing or empty",
            "start without what it held (a cluster member recovers that from its peers)",
        ),
    };

    let cost = match lost {
        LostFile::Segment { count, .. } | LostFile::Manifest { count } => format!("{count}; "),
        LostFile::Data { .. } | LostFile::Journal | LostFile::Segments => String::new(),
    };

    format!(
        "{} {state}, although a server has run in this folder; {cost}restore the data folder from one backup, or \
         {alternative}: run `touch {}`, or `knot store accept-data-loss` on that folder, and start again",
        data_dir.join(name).display(),
        data_dir.join(ACCEPT_LOSS_NAME).display(),
    )
}

const NO_DATA: &str = "start with no data (a cluster member recovers it from its peers)";

impl StorageError {
    /// Whether the process must stop acknowledging, and exit.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        !matches!(self, Self::Full | Self::Exhausted(_))
    }
}

/// Displays as ` (pid N)`, or as nothing if the process is unknown.
struct Pid(Option<u32>);

impl std::fmt::Display for Pid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Some(pid) => write!(f, " (pid {pid})"),
            None => Ok(()),
        }
    }
}

pub(super) fn is_no_space(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    code == Some(Errno::NOSPC.raw_os_error()) || code == Some(Errno::DQUOT.raw_os_error())
}

/// Classifies the error of a write. Do not use it for a sync, whose failure is always fatal.
pub(super) fn full_or_failed(error: io::Error) -> StorageError {
    if is_no_space(&error) { StorageError::Full } else { StorageError::Failed(error) }
}

/// Classifies the error of a call that needs a descriptor: opening or creating a file, or listing a folder.
pub(super) fn open_error(error: io::Error) -> StorageError {
    let is_exhausted = matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM));
    if is_exhausted { StorageError::Exhausted(error) } else { full_or_failed(error) }
}

/// Duplicates an [`io::Error`], which is not `Clone`.
pub(super) fn clone_error(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    }
}
