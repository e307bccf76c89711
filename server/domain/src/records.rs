//! Typed views of documents in system collections. This is the lowest layer of the crate: it stores records of any
//! kind, and knows nothing of users or permissions.
//!
//! Reading never fails. Writing produces a minimal merge patch, which preserves unknown fields and concurrent edits of
//! other fields.

#[doc(hidden)]
pub mod condition;
pub(crate) mod error;
pub(crate) mod fields;
pub(crate) mod follower;
pub(crate) mod store;

pub(crate) use knot_records::records::{difference, is_deleted};
pub use knot_records::records::{patch, read};

/// The declaration of a kind of replicated record.
// Defined in a higher layer, because a declaration names permissions and the directory.
pub mod kind {
    pub use crate::accounts::kind::{Index, Kind, OwnedBy, Topic};
}

/// All kinds of replicated record.
// Defined above every module that declares a kind.
pub mod registry {
    pub use crate::registry::{kind, kinds, topic};
}
