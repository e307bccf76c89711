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

/// The reads in progress, by kind.
#[derive(Debug, Default)]
pub(crate) struct Readers {
    pub(crate) responses: RepairResponses,
    pub(crate) searches: Searches,
    pub(crate) histories: Histories,
    pub(crate) versions: Versions,
}
