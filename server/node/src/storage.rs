//! An ordered key-value store with atomic, durable batches.
//!
//! A successful commit survives a power cut. A failed commit leaves no trace, except after [`StorageError::Failed`]:
//! then the outcome is unknown and the process must exit.
//!
//! A server's [`JournaledStorage`] appends each commit to a segment file, and compacts these files in the background.
//! The start and a background scrub verify their checksums. Data of earlier releases, which is a redb file behind a
//! journal, is served as it is until a copy in segments is complete.
//!
//! The engine sees three ordered tables behind the trait `Storage`. `JournaledStorage` passes each call to `segments`
//! or to `tree`:
//!
//! | Module | Job |
//! |---|---|
//! | `segments` | format 4: appends commits to files, finds rows through an index in memory, compacts and scrubs |
//! | `tree` | formats 2 and 3: redb behind a journal, only until the data is converted |
//! | `migration` | copies the tree into segments while the server runs, and switches |
//! | `offline` | opens what is left of a folder for `knot store`, read-only |
//! | `layout` | tells which format a folder has, and does the renames that change it |
//!
//! These words have one meaning throughout the store:
//!
//! | Word | Meaning |
//! |---|---|
//! | row | one key and value in a table |
//! | a document's record | the engine's index record: its row in the table `Documents`, with its name and heads |
//! | place | the key of that record, which is also part of the keys of the document's other rows |
//! | scrub | to verify checksums in the background |
//! | salvage | to keep the intact rows of damaged files |
//! | salvage flag | a row that makes the next start search for documents that have lost rows |
//! | consent | the file `accept-data-loss`, with which an operator allows a start that loses data |

mod background;
mod check;
mod deferred;
mod downgrade;
mod error;
mod folder;
mod journaled;
mod layout;
mod migration;
mod names;
mod offline;
mod pack;
mod restore;
mod secrets;
mod segments;
mod stats;
mod store;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod tree;

use std::sync::{Mutex, MutexGuard, PoisonError};

#[doc(hidden)]
pub use knot_engine::storage::DocumentsQuery;
pub use knot_engine::storage::{Query, Table, Write};

pub use self::check::{FolderState, check_folder, check_writable, inspect_folder};
pub use self::deferred::DeferredStart;
pub use self::downgrade::{DowngradeError, downgrade_to};
pub use self::error::{LossCount, LostFile, StorageError};
pub use self::folder::Folder;
#[doc(hidden)]
pub use self::folder::LOCK_NAME;
#[doc(hidden)]
pub use self::folder::retirement_file;
pub use self::journaled::JournaledStorage;
pub(crate) use self::names::SALVAGED_KEY;
pub use self::names::{
    ACCEPT_LOSS_NAME, FILE_NAME, FORMAT_VERSION, JOURNAL_NAME, LEAF_STATE_KEY, NODE_KEY, RETIRED_NAME, SEGMENTS_NAME,
    SERVER_FILE,
};
pub use self::offline::OfflineStore;
pub use self::restore::restore;
pub use self::secrets::{
    ADMIN_TOKEN_FILE, ADMIN_TOKEN_PREFIX, NODE_KEY_FILE, SecretError, admin_token, node_key, read_admin_token,
    report_readers, write_private, write_whole,
};
pub use self::segments::{SegmentFile, SegmentFolder};
pub use self::stats::{StoreStats, SyncTimes};
pub(crate) use self::store::salvage_flag;
pub use self::store::{Place, RowVisitor, Scan, Storage, StoreSnapshot, ValueLookup, for_each_row, read_meta};
#[doc(hidden)]
pub use self::store::{ValueRows, ValueVisitor};
pub use self::tree::{CACHE_BYTES, RedbStorage, salvage};
#[expect(deprecated, reason = "keeps a released name at its path")]
pub use crate::compat::downgrade;

/// Locks a mutex, even if a panic has poisoned it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
