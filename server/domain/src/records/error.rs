//! The error of the record store.

use knot_engine::{EditError, ReadError};
use knot_node::handle::Stopped;

/// Why a read or write of one record failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RecordError {
    /// No document can have this key. Keys come from requests.
    #[error("no such record")]
    InvalidKey,
    #[error(transparent)]
    Edit(#[from] EditError),
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A write may or may not have been applied.
    #[error("the server is shutting down")]
    Stopped,
}

impl From<Stopped> for RecordError {
    fn from(_: Stopped) -> Self {
        Self::Stopped
    }
}
