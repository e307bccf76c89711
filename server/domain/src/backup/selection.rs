//! Which entries of a backup a new cluster takes.

use knot_engine::archive::ArchiveEntry;
use knot_engine::documents::Scope;
use knot_records::collections::SERVERS;

use crate::accounts::ELAPSED;
use crate::coordinator::TASKS;
use crate::leaves::LEAVES;

/// These describe the old cluster's servers, task runs and connections. With the old record of its last backup, for
/// example, a new cluster would skip its first one. Evictions are kept, since the new cluster may use the old key.
const OPERATIONAL: [&str; 4] = [ELAPSED, LEAVES, SERVERS, TASKS];

/// Whether the entry describes how the old cluster ran, rather than what it held.
#[must_use]
pub fn is_operational(entry: &ArchiveEntry) -> bool {
    matches!(entry, ArchiveEntry::Document(document) if OPERATIONAL.contains(&document.id().collection()))
}

/// Whether the entry is a global document, or records that global documents were purged.
#[must_use]
pub fn is_global(entry: &ArchiveEntry) -> bool {
    entry.scope() == Some(Scope::Global)
}
