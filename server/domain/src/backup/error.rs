//! Why a backup cannot be written or read.

use knot_node::handle::Stopped;
use knot_node::storage::StorageError;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    #[error("this is not a knot backup")]
    NotABackup,
    #[error("the backup has format {0}; use the release of knot that wrote it")]
    Version(u8),
    #[error("the backup is encrypted; pass --passphrase-file")]
    Encrypted,
    #[error("wrong passphrase, or the start of the backup is damaged")]
    WrongPassphrase,
    #[error("the backup is incomplete: it ends after byte {0}")]
    Truncated(u64),
    #[error("the backup is damaged before byte {0}")]
    Damaged(u64),
    #[error("the history of {0} is too large for a backup; shorten its retention")]
    TooLarge(String),
    #[error("the backup holds documents of zone {0}; restore it on a server with `zone = \"{0}\"`")]
    OtherZone(String),
    #[error("cannot derive the key: {0}")]
    Key(#[from] argon2::Error),
    #[error("cannot read the backup: {0}")]
    Read(std::io::Error),
    #[error("cannot write the backup: {0}")]
    Write(std::io::Error),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}
