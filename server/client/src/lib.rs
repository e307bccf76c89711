//! An async client for a knot cluster.

#![deny(missing_docs)]
