//! Storage errors.

use std::io;
use std::path::{Path, PathBuf};

use super::names::{ACCEPT_LOSS_NAME, FILE_NAME, JOURNAL_NAME};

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
    /// A write or sync failed with unknown outcome.
    #[error("the disk failed: {0}")]
    Failed(#[source] io::Error),
    /// The data is damaged.
    #[error(
        "the stored data is damaged: {0}; restore {FILE_NAME} and {JOURNAL_NAME} from one backup, or create an empty file {ACCEPT_LOSS_NAME} in the data folder and restart without the damaged data (a cluster member recovers it from its peers)"
    )]
    Corrupt(String),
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
    /// The data file.
    Data {
        /// The file exists but is empty.
        empty: bool,
    },
    /// The journal.
    Journal,
}

fn incomplete(data_dir: &Path, lost: LostFile) -> String {
    let (name, state, without) = match lost {
        LostFile::Data { empty: true } => (FILE_NAME, "is empty", NO_DATA),
        LostFile::Data { empty: false } => (FILE_NAME, "is missing", NO_DATA),
        LostFile::Journal => (JOURNAL_NAME, "is missing or empty", "start without the latest writes"),
    };
    format!(
        "{} {state}, although a server has run in this folder; restore {FILE_NAME} and {JOURNAL_NAME} from one backup, or \
         {without}: run `touch {}` and start again",
        data_dir.join(name).display(),
        data_dir.join(ACCEPT_LOSS_NAME).display(),
    )
}

const NO_DATA: &str = "start with no data (a cluster member recovers it from its peers)";

impl StorageError {
    /// Whether the process must stop acknowledging, and exit.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        !matches!(self, Self::Full)
    }
}

struct Pid(Option<u32>);

impl std::fmt::Display for Pid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Some(pid) => write!(f, " (pid {pid})"),
            None => Ok(()),
        }
    }
}

pub(super) fn redb_panicked() -> StorageError {
    StorageError::Corrupt("redb cannot parse the file".to_owned())
}

/// Maps an error that no backend fault caused.
pub(super) fn plain(error: redb::Error) -> StorageError {
    if let redb::Error::Io(error) = error {
        if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) {
            return StorageError::Corrupt(error.to_string());
        }
        return StorageError::Failed(error);
    }
    StorageError::Corrupt(error.to_string())
}
