//! The writes to the shelves, and the rules that the setup gives them.
//!
//! A *shelf* is a document under a schema and a quota. It must have the number `n`, and may have the array `tags`.

use std::collections::BTreeMap;

use knot_engine::Instant;
use serde_json::Value;

use crate::swarm::scenario::Step;

/// The schema's limit on `n`.
pub(crate) const NUMBER_MAX: u64 = 5;
/// The schema's limit on the length of `tags`.
pub(crate) const TAGS_MAX: usize = 2;
/// The quota on the number of shelves.
pub(crate) const DOCUMENTS_MAX: usize = 3;
/// The quota on the keys and values of all shelves together.
pub(crate) const BYTES_MAX: usize = 62;
/// The key of the only shelf that clients delete.
pub(crate) const DELETABLE: &str = "k0";

/// One write, on the condition that its shelf is still as in `before`.
#[derive(Debug)]
pub(crate) struct ShelfWrite {
    pub(crate) step: Step,
    pub(crate) at: Instant,
    pub(crate) before: Shelves,
    /// The value that the write asks for. `None` is a delete.
    pub(crate) wanted: Option<Value>,
    pub(crate) status: u16,
    /// The body of the response.
    pub(crate) body: Value,
    pub(crate) after: Shelves,
}

/// The whole collection as one machine shows it.
#[derive(Debug)]
pub(crate) struct Shelves {
    pub(crate) has_schema: bool,
    /// The etag and the value, by key.
    pub(crate) documents: BTreeMap<String, (String, Value)>,
}
