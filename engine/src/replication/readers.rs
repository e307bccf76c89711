//! Reads of stored rows that open no document, so that they evict nothing and wait for no edit. No reader writes a row.
//!
//! A [read of a document's value](crate::replication#one-read) does not come here.
//!
//! | Module | Reads | Driven by |
//! |---|---|---|
//! | [`serve`] | the changes that a peer's repair asks for | the engine |
//! | [`ancestors`] | whether a log has a peer's heads | the engine |
//! | [`history`] | the list of a document's changes | the engine |
//! | [`version`] | a document's earlier value | the engine |
//! | [`stored_document`] | a log and its content, for the parts `rebase` and `leaf` | the driver, on any thread |
//! | [`long_logs`] | the same for a long log, of which it remembers what it has read | the driver, on any thread |
//! | [`automerge_file`] | a document as a file for the Automerge library | the driver, on any thread |

pub(crate) mod ancestors;
pub(crate) mod automerge_file;
pub(crate) mod feed;
pub(crate) mod history;
pub(crate) mod long_logs;
mod missing;
pub(crate) mod serve;
pub(crate) mod stored_document;
pub(crate) mod version;

use self::ancestors::Searches;
use self::history::Histories;
use self::serve::RepairResponses;
use self::version::Versions;
use super::store::Store;

/// The reads in progress, by kind.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    pub(crate) responses: RepairResponses,
    pub(crate) searches: Searches,
    pub(crate) histories: Histories,
    pub(crate) versions: Versions,
}

/// How much of a log a listing or the search for a version loads at a time.
fn page_bytes(store: &Store) -> usize {
    /// A page is measured in repair windows, so that a simulation with small windows has small pages too.
    const WINDOWS_PER_PAGE: usize = 8;

    store.limits().window_bytes.saturating_mul(WINDOWS_PER_PAGE)
}
