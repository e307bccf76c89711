//! What a document of forged changes reads, computed from the graph of changes alone.
//!
//! A forged change has the format of earlier releases and overwrites nothing. So all writes to a field compete, and a
//! write after a delete continues the document instead of creating a new one.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::ChangeHash;
use knot_engine::documents::{ChangeHeader, ChangeKind};
use serde_json::Value;

use super::Content;
use crate::Backend;
use crate::rules::{Changes, ancestors};

/// The value after the `live` changes, which exclude quarantined ones. `None` if all heads are deletes.
///
/// The highest operation wins each field. In an Automerge document, the writes of a deleted document do not count, as
/// law 7 of `docs/merging.md` demands. A model document does not tell creations apart.
pub fn value_of<'a>(
    kind: Backend,
    live: &Changes,
    content: impl Fn(&ChangeHash) -> Option<&'a Content>,
) -> Option<Value> {
    let is_head = |header: &&ChangeHeader| live.values().all(|other| !other.deps.contains(&header.hash));
    let edits = live.values().filter(is_head).filter(|head| head.kind == ChangeKind::Edit);
    // A document exists while it has an edit that no delete has seen.
    let existing: BTreeSet<ChangeHash> = edits.flat_map(|edit| creations(live, edit)).map(|first| first.hash).collect();
    if existing.is_empty() {
        return None;
    }

    let counts = |header: &&ChangeHeader| {
        // An edit of merged creations belongs to one of them. Stored documents depend on the choice, so it is fixed.
        let home = creations(live, header).max_by_key(|first| &first.actor);
        kind == Backend::Model || home.is_some_and(|first| existing.contains(&first.hash))
    };

    // For each key, the write with the highest operation counter wins, and the actor breaks a tie.
    let mut written: BTreeMap<&str, ((u64, &[u8]), u64)> = BTreeMap::new();
    for header in live.values().filter(counts) {
        let Some(Content::Writes(writes)) = content(&header.hash) else { continue };
        for (counter, (key, value)) in (header.start_op..).zip(writes) {
            let write = ((counter, &header.actor.0[..]), *value);
            let winner = written.entry(key).or_insert(write);
            *winner = (*winner).max(write);
        }
    }
    Some(written.into_iter().map(|(key, (_, value))| (key, value)).collect())
}

/// The changes that follow only the genesis, among `change` and its ancestors.
fn creations<'a>(live: &'a Changes, change: &ChangeHeader) -> impl Iterator<Item = &'a ChangeHeader> {
    let past = ancestors(live, &[change.hash]).into_iter().filter_map(|hash| live.get(&hash));
    past.filter(|header| header.deps.iter().all(|dep| !live.contains_key(dep)))
}
