//! Test support for `knot-engine`, shared by its tests, the simulator and the fuzz targets.
//!
//! To test engine behaviour, drive a [`TestNode`]. To test merging alone, use a [`replica::Replica`].
//! [`laws`] holds the reference model of merging.

#![deny(missing_docs)]

#[doc(hidden)]
pub mod branches;
#[doc(hidden)]
#[expect(clippy::unwrap_used, reason = "a panic fails the test or the run")]
pub mod cluster;
pub mod components;
pub mod disk;
pub mod draw;
pub mod edits;
pub mod forge;
pub mod laws;
pub mod node;
#[cfg(feature = "self-checks")]
#[doc(hidden)]
pub mod pages;
#[doc(hidden)]
#[expect(clippy::unwrap_used, reason = "a panic fails the test or the run")]
pub mod partitions;
pub mod replica;
#[doc(hidden)]
#[expect(clippy::unwrap_used, reason = "a panic fails the test or the run")]
pub mod returns;
pub mod rules;

use knot_engine::documents::{DocumentId, Scope};

pub use self::disk::Disk;
pub use self::node::TestNode;

/// The implementation of `Document` under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// `ModelDocument`, a cheap last-writer-wins map.
    Model,
    /// `AutomergeDocument`, which the server runs.
    Automerge,
}

/// The id of `key` in the collection `users`.
pub fn id(scope: Scope, key: &str) -> DocumentId {
    DocumentId::new(scope, "users", key).expect("a valid key")
}
