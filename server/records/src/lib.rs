//! What the records of accounts and of spaces have in common. A *record* is a document in a system collection.
//!
//! `knot-domain` and `knot-spaces` both build on this crate, so the accounts need nothing from the spaces.
//!
//! This crate is internal, and any release can change it. What programs may rely on is re-exported by those two.

#![deny(missing_docs)]

pub mod audience;
pub mod collections;
pub mod nearest;
pub mod records;
pub mod zones;
