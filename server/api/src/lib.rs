//! The requests and responses of the HTTP API.

#![deny(missing_docs)]
