//! Which earlier versions of a document a caller may read.
//!
//! A share gives the document as it was at the time of the share, and what follows. An earlier version could show what
//! its owner has removed.

use std::collections::BTreeSet;

use knot_engine::documents::DocumentId;
use knot_engine::{ChangeHash, HistoryEntry};
use knot_node::handle::Handle;

use super::error::DocumentError;
use crate::accounts::{Access, Refusal};

/// Fails unless a caller that may read the document may also read its version at `heads`.
pub async fn check_version(
    handle: &Handle,
    by: &Access,
    id: &DocumentId,
    heads: &[ChangeHash],
) -> Result<(), DocumentError> {
    let Some(shared_at) = by.shared_at(id) else { return Ok(()) };
    let history = handle.history(id.clone()).await??;
    if has_all_until(&history, heads, shared_at) { Ok(()) } else { Err(Refusal::BeforeShare.into()) }
}

/// Whether the version at `heads` includes every applied change up to that time.
fn has_all_until(history: &[HistoryEntry], heads: &[ChangeHash], until_ms: i64) -> bool {
    let mut included: BTreeSet<String> = heads.iter().map(ToString::to_string).collect();

    // A history lists each change after its parents.
    for change in history.iter().rev() {
        if included.remove(&change.hash) {
            included.extend(change.deps.iter().cloned());
        } else if change.time <= until_ms && change.quarantine.is_none() {
            return false;
        }
    }
    true
}
