//! The HTTP API, the pages and the metrics.
//!
//! This crate joins `knot-routes` and `knot-pages`, and offers what programs need of them.

#![deny(missing_docs)]

pub mod api;
mod compat;

pub use knot_formats::{differences, import, json};
#[doc(hidden)]
pub use knot_routes::findings;
pub use knot_routes::{build, metrics, serve};

/// The web interface.
pub mod web {
    pub use knot_pages::follow_conflicts;
}
