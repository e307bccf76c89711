//! Backups of a running server. `docs/protocol.md` describes the file.

mod error;
mod file;
mod frames;

pub use self::error::BackupError;
pub use self::file::{Backup, BackupReader, Contents, Manifest};
pub use self::frames::Encryption;
