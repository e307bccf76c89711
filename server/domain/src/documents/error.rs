//! The error of operations on the documents of applications.

use knot_engine::documents::NameError;
use knot_engine::{EditError, ReadError};
use knot_node::handle::Stopped;

use super::based::BaseError;
use super::rules::RuleError;
use super::search::SyntaxError;
use crate::accounts::{Access, AccountError, Refusal};

/// Why an operation on documents failed. The API adds a status and a hint.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum DocumentError {
    /// The caller has neither a permission nor any grant.
    #[error("permission denied")]
    Forbidden,
    #[error("the grants do not allow this request")]
    NotGranted,
    #[error("`knot.` collections are reserved and read-only")]
    Reserved,
    /// Clients and proxies strip these names from paths, even when encoded.
    #[error("a key or collection cannot be `.` or `..`")]
    Unaddressable,
    /// The schema and the default time to live of the collection are unknown.
    #[error("the settings of the collection are damaged on this server")]
    SettingsDamaged,
    /// `urls` are the API addresses of that zone's live servers.
    #[error("this server is not in zone {zone}")]
    Elsewhere { zone: String, urls: Vec<String> },
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error(transparent)]
    Base(#[from] BaseError),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Edit(#[from] EditError),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("{0}")]
    Syntax(SyntaxError),
    #[error("{0}")]
    InvalidQuery(String),
    #[error("the query reads more than {documents} documents or {bytes} bytes")]
    ScanTooLarge { documents: usize, bytes: usize },
    #[error("no listed edit has this number")]
    NoEntry,
    #[error("the server is still trying to place the edit")]
    EntryInProgress,
    #[error("the author of the edit may still deliver it")]
    AwaitsAuthor,
    #[error("the leaf does not sync this collection")]
    NotSelected,
    #[error("the cluster has stored a part of the edit")]
    PartlyStored,
    /// The driver has stopped. A write may or may not have been applied.
    #[error("the server is shutting down")]
    Stopped,
}

impl DocumentError {
    /// The error for a document that the caller may not use.
    pub fn denied(access: &Access) -> Self {
        if access.has_grants() { Self::NotGranted } else { Self::Forbidden }
    }
}

impl From<Stopped> for DocumentError {
    fn from(_: Stopped) -> Self {
        Self::Stopped
    }
}

impl From<SyntaxError> for DocumentError {
    fn from(error: SyntaxError) -> Self {
        Self::Syntax(error)
    }
}

impl From<AccountError> for DocumentError {
    fn from(error: AccountError) -> Self {
        match error {
            AccountError::Refused(refusal) => Self::Refused(refusal),
            AccountError::Edit(error) => Self::Edit(error),
            AccountError::Read(error) => Self::Read(error),
            AccountError::Elsewhere { zone, urls } => Self::Elsewhere { zone, urls },
            AccountError::Stopped => Self::Stopped,
        }
    }
}
