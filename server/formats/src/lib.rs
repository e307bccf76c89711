//! The parsers and comparisons of documents that the API, the pages and the CLI share.
//!
//! This crate is internal, and any release can change it. What programs may rely on is re-exported by `knot-http`.

#![deny(missing_docs)]

pub mod differences;
#[doc(hidden)]
pub mod export;
pub mod import;
pub mod json;
pub mod names;
pub mod pointer;
pub mod size;
pub mod three_way;
pub mod timestamp;
