//! Deletes a document again that only silent changes have revived. The state's `Revivals` finds such a delete.

use crate::documents::automerge::format::requests;
use crate::documents::automerge::state::HeldChange;
use crate::documents::automerge::trees::Stamp;
use crate::documents::{Actor, Correction, Edit, Editor};

/// Repeats one of the `changes`, a delete, in the name of its editor. An expired document expires again by itself.
pub(super) fn delete_again(
    delete: &Stamp,
    changes: &[HeldChange],
    may_correct: &dyn Fn(&Actor) -> bool,
) -> Option<Correction> {
    let find =
        |seq: u64| changes.iter().find(|change| change.header.seq == seq && change.header.actor.0[..] == delete.author);
    let header = &find(delete.progress.seq)?.header;

    // An empty change before a delete names its editor.
    let named = find(header.seq - 1).filter(|change| change.header.ops == 0);
    let editor = named.and_then(|change| requests::editor(&change.chunk));

    if !may_correct(&header.actor) || editor.as_ref().is_some_and(Editor::is_expiry) {
        return None;
    }
    Some(Correction { edit: Edit::Delete, plan: None, key: None, editor, wall: header.wall })
}
