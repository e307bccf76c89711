//! The HTTP API, its connections and the metrics. `knot-pages` builds on it.
//!
//! This crate is internal, and any release can change it. What programs may rely on is re-exported by `knot-http`.

pub mod api;
pub mod build;
pub mod findings;
pub mod handler;
pub mod leaf_role;
#[deny(missing_docs)]
pub mod metrics;
#[deny(missing_docs)]
pub mod serve;
pub mod trimming;
