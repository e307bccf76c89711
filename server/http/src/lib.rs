//! The HTTP API, the pages and the metrics.

#![deny(missing_docs)]

pub mod api;
pub mod build;
mod handler;
mod leaf_role;
pub mod metrics;
pub mod serve;
mod trimming;
pub mod web;

pub use knot_formats::{differences, import, json};
