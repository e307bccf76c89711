//! An application's workload, as the event loop sees it.

use std::collections::BTreeMap;

use knot_engine::documents::{DocumentId, Edit};
use serde_json::Value;

/// Decides the edits of a run, and judges its result.
pub(crate) trait Application {
    /// The edit that command `id` makes to the value just read; `None` if there is nothing to do.
    fn edit(&self, id: u32, document: Option<&Value>) -> Option<Edit>;

    /// Judges the final documents of each server, given the outcome of each command.
    fn check(
        &self,
        outcomes: &dyn Fn(u32) -> Outcome,
        documents: BTreeMap<usize, BTreeMap<DocumentId, Value>>,
    ) -> Result<(), String>;
}

/// The result of a command, as its client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The edit must survive.
    Acknowledged,
    /// There was nothing to do.
    Nothing,
    /// The edit must not be visible.
    Refused,
    /// The server crashed or the only copy was lost; the edit may have been applied.
    Unknown,
    /// The server was down.
    NotAsked,
}
