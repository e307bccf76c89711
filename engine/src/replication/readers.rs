//! Reads of stored rows that open no document, so that they evict nothing and wait for no edit.
//!
//! [`serve`] answers the repair requests of peers, [`history`] lists changes, and [`version`] builds an earlier value.
//! [`ancestors`] looks for a peer's heads in a log. No reader writes a row.

pub(crate) mod ancestors;
pub(crate) mod history;
mod missing;
pub(crate) mod serve;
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
