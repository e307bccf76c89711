//! Writing, reading and following documents, over HTTP and through `knot-client`.

mod arrays;
pub(crate) mod bases;
mod batch;
mod bulk;
mod causal;
mod client;
mod conflicts;
mod expiry;
pub(crate) mod feed;
mod feeds;
pub(crate) mod files;
mod history;
pub(crate) mod mirror;
mod queries;
mod retries;
mod revert;
pub(crate) mod schemas;
