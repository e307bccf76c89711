//! Modules that remain only because a release has published them.
//!
//! The crate root re-exports them under their released paths. New code should not use them.

pub mod costs;
pub mod parts;
