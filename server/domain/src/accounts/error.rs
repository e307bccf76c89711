//! The error of operations on records.

use knot_engine::{EditError, ReadError};
use knot_node::handle::Stopped;

use super::refusal::Refusal;
use crate::records::error::RecordError;

/// Why an operation on records failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccountError {
    /// The request broke a rule, and nothing was written.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The engine did not accept a write. Earlier writes of the same operation remain.
    #[error(transparent)]
    Edit(#[from] EditError),
    /// The engine could not read a record.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The record is resident in another zone, served at `urls`.
    #[error("this record is stored only in zone {zone}")]
    Elsewhere {
        /// The zone that stores the record.
        zone: String,
        /// The API addresses of that zone's live servers.
        urls: Vec<String>,
    },
    /// The driver has stopped. A write may or may not have been applied.
    #[error("the server is shutting down")]
    Stopped,
}

impl From<Stopped> for AccountError {
    fn from(_: Stopped) -> Self {
        Self::Stopped
    }
}

impl From<RecordError> for AccountError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::InvalidKey => Refusal::Unknown("record").into(),
            RecordError::Edit(error) => Self::Edit(error),
            RecordError::Read(error) => Self::Read(error),
            RecordError::Stopped => Self::Stopped,
        }
    }
}
