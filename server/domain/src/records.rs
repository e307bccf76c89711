//! Typed views of documents.
//!
//! Reading never fails. Writing produces a minimal merge patch, which preserves unknown fields and concurrent edits of
//! other fields.

pub(crate) mod fields;
pub(crate) mod follower;
pub mod kind;
pub mod registry;
pub(crate) mod store;

pub(crate) use knot_spaces::records::{difference, is_deleted};
pub use knot_spaces::records::{patch, read};
