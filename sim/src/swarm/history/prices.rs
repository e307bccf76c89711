//! The imports that replace the documents called *prices*.

use knot_engine::Instant;
use serde_json::Value;

use super::DocumentState;

/// The lines of one import for one key, all of which have succeeded.
#[derive(Debug)]
pub(crate) struct PriceImport {
    pub(crate) node: usize,
    pub(crate) at: Instant,
    pub(crate) key: String,
    pub(crate) lines: Vec<PriceLine>,
    /// What the same machine has shown after the import.
    pub(crate) after: DocumentState,
}

#[derive(Debug)]
pub(crate) struct PriceLine {
    pub(crate) value: Value,
    /// The etag in the line's answer.
    pub(crate) etag: String,
}
