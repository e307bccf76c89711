//! Deletes a document again that only silent changes have revived. The state's `Revivals` finds such a delete.

use crate::documents::automerge::format::requests;
use crate::documents::automerge::state::Source;
use crate::documents::automerge::trees::Stamp;
use crate::documents::{Actor, Correction, Edit, Editor};

/// Repeats a delete in the name of its editor. An expired document expires again by itself.
pub(super) fn delete_again(
    delete: &Stamp,
    source: &Source,
    may_correct: &dyn Fn(&Actor) -> bool,
) -> Option<Correction> {
    let find =
        |seq: u64| source.known_changes().find(|(header, _)| header.seq == seq && header.actor.0[..] == delete.author);
    let (header, _) = find(delete.progress.seq)?;

    // An empty change before a delete names its editor.
    let named = find(header.seq - 1).filter(|(header, _)| header.ops == 0);
    let editor = named.and_then(|(_, chunk)| requests::editor(chunk));

    if !may_correct(&header.actor) || editor.as_ref().is_some_and(Editor::is_expiry) {
        return None;
    }
    Some(Correction { edit: Edit::Delete, plan: None, key: None, editor, wall: header.wall })
}
