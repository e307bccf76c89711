//! The HTTP API, the pages and the metrics.

#![deny(missing_docs)]

pub mod api;
pub mod build;
pub mod differences;
mod handler;
pub mod import;
mod indexes;
pub mod json;
mod leaf_role;
pub mod metrics;
mod pointer;
mod search;
pub mod serve;
#[doc(hidden)]
pub mod three_way;
mod trimming;
pub mod web;
