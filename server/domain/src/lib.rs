//! Accounts, templates, spaces and zones: typed records on top of replicated documents.

#![deny(missing_docs)]

pub mod accounts;
pub mod backup;
pub mod certificates;
pub mod coordinator;
mod defects;
pub mod excerpt;
pub mod leaves;
pub mod records;
pub mod spaces;
pub mod templates;

pub use knot_spaces::{nearest, zones};
