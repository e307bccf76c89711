//! Why a backup cannot be written or read.

use knot_node::handle::Stopped;
use knot_node::storage::StorageError;

/// Why a backup could not be written, read or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The input does not start with the signature of a backup.
    #[error("this is not a knot backup")]
    NotABackup,
    /// The file has this format number, which this release cannot read.
    #[error("the backup has format {0}; use the release of knot that wrote it")]
    Version(u8),
    /// The file is encrypted, and no passphrase was supplied.
    #[error("the backup is encrypted; pass --passphrase-file")]
    Encrypted,
    /// The first frame does not decrypt. A wrong passphrase and damage look alike.
    #[error("wrong passphrase, or the start of the backup is damaged")]
    WrongPassphrase,
    /// The input ended after this many bytes, before the final frame.
    #[error("the backup is incomplete: it ends after byte {0}")]
    Truncated(u64),
    /// A check failed after this many bytes had been read.
    #[error("the backup is damaged before byte {0}")]
    Damaged(u64),
    /// The named document's history does not fit into one block of 512 MiB.
    #[error("the history of {0} is too large for a backup; shorten its retention")]
    TooLarge(String),
    /// The backup holds documents of this zone, and the restoring server is in another.
    #[error("the backup holds documents of zone {0}; restore it on a server with `zone = \"{0}\"`")]
    OtherZone(String),
    /// argon2 could not derive the key from the passphrase.
    #[error("cannot derive the key: {0}")]
    Key(#[from] argon2::Error),
    /// The source failed.
    #[error("cannot read the backup: {0}")]
    Read(std::io::Error),
    /// The destination failed.
    #[error("cannot write the backup: {0}")]
    Write(std::io::Error),
    /// The server's storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The server stopped before the snapshot was taken.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}
