//! Accounts, templates, spaces and zones: typed records on top of replicated documents.

#![deny(missing_docs)]

pub mod accounts;
mod audit;
pub mod backup;
pub mod certificates;
mod clock;
pub mod collections;
pub mod coordinator;
mod defects;
pub mod documents;
pub mod durations;
mod elapsed;
pub mod excerpt;
#[cfg(test)]
mod fixture;
pub mod leaves;
pub mod records;
mod registry;
mod service;
pub mod spaces;
pub mod templates;
mod unicode;
mod wiring;

#[doc(hidden)]
pub use self::defects::GrantDefect;
pub use knot_spaces::{nearest, zones};
