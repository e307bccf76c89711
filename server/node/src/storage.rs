//! An ordered key-value store with atomic, durable batches.
//!
//! A successful commit survives a power cut. A failed commit leaves no trace, except after [`StorageError::Failed`]:
//! then the outcome is unknown and the process must exit.
//!
//! Commits go to a journal, and checkpoints move them into a redb file. Startup checks and a background scrub detect
//! damage, and salvage copies the intact records to a new file.

mod backend;
mod check;
mod checksum;
mod deferred;
mod downgrade;
mod error;
mod folder;
mod journal;
mod journaled;
mod maintenance;
mod merge;
mod names;
mod new_file;
mod pack;
mod pages;
mod redb;
mod restore;
mod salvage;
mod scrub;
mod secrets;
mod store;
mod tables;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod verify;

pub use knot_engine::storage::{Query, Table, Write};

pub use self::backend::CACHE_BYTES;
pub use self::check::{FolderState, check_folder, check_writable, inspect_folder};
pub use self::deferred::DeferredStart;
pub use self::downgrade::{DowngradeError, downgrade};
pub use self::error::{LostFile, StorageError};
pub use self::folder::Folder;
pub use self::journaled::JournaledStorage;
pub(crate) use self::names::SALVAGED_KEY;
pub use self::names::{ACCEPT_LOSS_NAME, FILE_NAME, FORMAT_VERSION, JOURNAL_NAME, NODE_KEY, RETIRED_NAME, SERVER_FILE};
pub use self::redb::RedbStorage;
pub use self::restore::restore;
pub use self::salvage::salvage;
pub use self::secrets::{
    ADMIN_TOKEN_FILE, NODE_KEY_FILE, SecretError, admin_token, node_key, read_admin_token, report_readers,
    write_private, write_whole,
};
pub(crate) use self::store::salvaged_mark;
pub use self::store::{Place, Scan, Storage, StoreSnapshot, ValueLookup, for_each_row, read_meta};
