//! Estimates whether an edit or a read is slow: it would hold up the engine's other work, and so needs a job on another
//! thread. The measure is the number of fields and elements, which the code counts as `nodes`.

use serde_json::Value;

use crate::documents::Edit;
use crate::documents::automerge::state::{Built, DocumentState};
use crate::documents::json::{self, Size};

/// Reading or comparing this many values takes about a quarter of a millisecond.
const QUICK_NODES_MAX: usize = 2_000;
/// Among this many values, choosing between concurrent writes can take some milliseconds, but usually takes far less.
const QUICK_CONTESTED_NODES_MAX: usize = 20_000;
/// Writing and applying this many operations takes about a quarter of a millisecond.
pub(crate) const QUICK_OPS_MAX: usize = 200;
/// Building a document from this many bytes of changes takes about as long.
const QUICK_UNBUILT_BYTES_MAX: usize = 32 << 10;
/// Copying this many bytes of text costs as much as one value.
pub(super) const BYTES_PER_NODE: usize = 128;

/// Whether an edit, or else a read of the whole document, is too slow for the engine's task.
pub(crate) fn takes_long(built: &mut Built, has_legacy_value: bool, edit: Option<&Edit>) -> bool {
    if edit.is_some_and(is_large) {
        return true;
    }
    if built.source().is_empty() {
        return false;
    }
    // A document without a state has only its encoded changes, and must apply them first.
    if built.is_unbuilt() && built.source().weight() > QUICK_UNBUILT_BYTES_MAX {
        return true;
    }

    let state = built.state();
    let Size { nodes, bytes } = state.size_max();
    let is_small = nodes + bytes / BYTES_PER_NODE <= QUICK_NODES_MAX;
    !is_small && (has_legacy_value || edit.is_none_or(|edit| may_visit_much(state, edit)))
}

/// Whether a small edit may have to visit a large part of the document.
fn may_visit_much(state: &DocumentState, edit: &Edit) -> bool {
    let must_compare_trees =
        state.may_drift_anywhere || state.edits_without_plain > 0 || state.trees.merged.touched().len() > QUICK_OPS_MAX;
    let may_resolve_much = state.is_contested() && state.size_max().nodes > QUICK_CONTESTED_NODES_MAX;

    // Concurrent arrays can read as one. An edit inside them resolves all positions, and the first one copies them.
    let may_have_united_arrays = state.roots.shown.len() > 1 || state.trees.merged.has_rival_containers();
    let may_edit_united_arrays = may_have_united_arrays && may_enter_array(edit);

    // A move or a copy writes a stored value again.
    let reads_stored_value = |operation: &Value| operation.get("from").is_some() || operation["path"] == "";
    let copies = matches!(edit, Edit::JsonPatch(Value::Array(operations)) if operations.iter().any(reads_stored_value));
    let removes_most = matches!(edit, Edit::Put(_));
    must_compare_trees || may_resolve_much || may_edit_united_arrays || copies || removes_most
}

/// False if the edit neither has an array nor names an element.
fn may_enter_array(edit: &Edit) -> bool {
    let names_element =
        |pointer: &str| pointer.split('/').any(|token| token == "-" || json::array_index(token).is_some());
    match edit {
        Edit::Put(value) | Edit::MergePatch(value) => has_array(value),
        Edit::JsonPatch(patch) => {
            let mut operations = patch.as_array().into_iter().flatten();
            operations.any(|operation| operation["path"].as_str().is_some_and(names_element))
        }
        Edit::Increment { pointer, .. } => names_element(pointer),
        Edit::Delete => false,
    }
}

fn has_array(value: &Value) -> bool {
    value.is_array() || value.as_object().is_some_and(|fields| fields.values().any(has_array))
}

fn is_large(edit: &Edit) -> bool {
    let mut room = QUICK_NODES_MAX;
    match edit {
        Edit::Put(value) | Edit::MergePatch(value) | Edit::JsonPatch(value) => !fits(value, &mut room),
        Edit::Increment { .. } | Edit::Delete => false,
    }
}

/// Subtracts the value's cost in nodes from `room`. The recursion ends with the room, however deep the value is.
fn fits(value: &Value, room: &mut usize) -> bool {
    let cost = 1 + value.as_str().map_or(0, str::len) / BYTES_PER_NODE;
    if cost > *room {
        return false;
    }
    *room -= cost;

    match value {
        Value::Object(fields) => fields.values().all(|field| fits(field, room)),
        Value::Array(elements) => elements.iter().all(|element| fits(element, room)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => true,
    }
}
