//! The one error of this crate, and what the errors of the layers below mean for its caller.

use knot_engine::documents::NameError;
use knot_engine::{EditError, ReadError};
use knot_node::handle::Stopped;

/// Why a call has failed. Each variant says whether a write has happened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting, a name or an edit is invalid. Nothing was written.
    #[error("{0}")]
    Invalid(String),
    /// A value does not convert to or from your type. Nothing was written.
    #[error("cannot convert {path}: {source}")]
    #[non_exhaustive]
    Convert {
        /// The document, as `COLLECTION/KEY`.
        path: String,
        /// What serde has found.
        source: serde_json::Error,
    },
    /// The store cannot serve the call at present, for example because its disk is full. Nothing was written.
    #[error("{0}")]
    Unavailable(String),
    /// The write is durable here, but too few peers have confirmed it in time. It still spreads, so do not repeat it.
    #[error("the write is stored, but only {held_by} other replicas have confirmed it")]
    #[non_exhaustive]
    NotReplicated {
        /// The peers that have confirmed it.
        held_by: usize,
    },
    /// The store is closed. A write that was in progress at that moment may have happened.
    #[error("the store is closed")]
    Closed,
    /// The store could not open, or has stopped because of its disk. A write may have happened. Open it again.
    #[error("{0}")]
    Failed(String),
}

// These are not `From`, which would make the types of the layers below a part of this crate's API.
impl Error {
    pub(crate) const fn from_stopped(_: Stopped) -> Self {
        Self::Closed
    }

    pub(crate) fn from_name(name: &str, error: &NameError) -> Self {
        Self::Invalid(format!("{name:?} is invalid: {error}"))
    }

    pub(crate) fn from_read(path: &str, error: &ReadError) -> Self {
        Self::Unavailable(format!("cannot read {path}: {error}"))
    }

    pub(crate) fn from_edit(path: &str, error: &EditError) -> Self {
        let message = format!("cannot write {path}: {error}");
        if matches!(error, EditError::Refused(_)) {
            Self::Invalid(message)
        } else if matches!(error, EditError::StorageFailed) {
            Self::Failed(message)
        } else {
            Self::Unavailable(message)
        }
    }
}
