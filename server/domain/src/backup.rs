//! Backups of a running server. `docs/protocol.md` describes the file.

mod error;
mod file;
mod frames;
mod selection;

pub use self::error::BackupError;
pub use self::file::{Backup, BackupReader, BackupWriter, Contents, Manifest};
pub use self::frames::Encryption;
pub use self::selection::{is_global, is_operational};

/// The name of the coordinated task that writes a zone's scheduled backups.
pub const TASK: &str = crate::coordinator::status::BACKUP_TASK;
