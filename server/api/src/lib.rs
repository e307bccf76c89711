//! The requests and responses of the HTTP API.

#![deny(missing_docs)]

pub mod bulk;
pub mod changes;
pub mod documents;
pub mod error;
