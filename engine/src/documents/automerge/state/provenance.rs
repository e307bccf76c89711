//! Says where a document and its values come from, in terms that the rest of the engine knows.

use std::collections::BTreeSet;

use super::document_state::DocumentState;
use crate::documents::automerge::format::{Id, Literal};
use crate::documents::automerge::read::Shown;
use crate::documents::lineage::{Horizon, Lineage, OperationId};
use crate::documents::{pointer_push, pointer_tokens};

pub(crate) fn lineage(state: &DocumentState) -> Lineage {
    let authors = || state.history.last_changes().map(|(author, _)| author);
    let actors = authors().chain(state.replayed.keys().copied());
    Lineage {
        creations: state.roots.shown.iter().rev().map(|root| operation_id(state.trees.pool.id(*root))).collect(),
        progress: actors.map(|actor| (actor, state.progress(&actor))).collect(),
        horizon: Horizon::new(
            authors().map(|author| (author, state.history.applied_prefix(&author).last_op)).collect(),
        ),
    }
}

/// The operations that have written the live values of a field outside arrays.
pub(crate) fn writers(state: &DocumentState, pointer: &str) -> Vec<OperationId> {
    let tree = state.trees.merged();
    let mut values = state.roots.shown.clone();
    for name in pointer_tokens(pointer).unwrap_or_default() {
        values = tree.live_descending(&tree.fields(&values, &name)).to_vec();
    }
    values.into_iter().map(|value| operation_id(tree.id(value))).collect()
}

/// Adds the JSON pointers of the counters in a value, which is at `pointer`.
pub(crate) fn find_counters(value: &Shown<'_>, pointer: &mut String, counters: &mut BTreeSet<String>) {
    let literal = value.literal();
    if let Literal::Counter(_) = literal {
        counters.insert(pointer.clone());
    }
    if !literal.is_container() {
        return;
    }

    for (index, (name, child)) in value.children().enumerate() {
        let parent_len = pointer.len();
        pointer_push(pointer, &if literal == Literal::List { index.to_string() } else { name.to_owned() });
        find_counters(&child, pointer, counters);
        pointer.truncate(parent_len);
    }
}

const fn operation_id(id: Id) -> OperationId {
    OperationId { actor: id.author, counter: id.counter }
}
