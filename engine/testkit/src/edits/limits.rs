//! Edits just below and above the size limits. They are slow, so they are drawn rarely.
//!
//! There are two limits: the bytes of a change, and the number of JSON values, or *nodes*. Each generator returns an
//! edit with its expected outcome. `base` is the document before the edit, and chances are per mille.

use knot_engine::documents::{CHANGE_BYTES_MAX, Edit, JSON_NODES_MAX};
use serde_json::{Value, json};

use super::{Base, Expected, Refusal};
use crate::draw::Draw;

const BIG_FIELD: &str = "big";
/// Encoding overhead of a change with one string.
const ENVELOPE_BYTES_MAX: usize = 4_096;
/// The longest string that a patch may copy twice.
const COPIED_BYTES: usize = CHANGE_BYTES_MAX / 2;
/// The longest array that a patch may copy twice. The array itself is one more node.
const COPIED_ELEMENTS: usize = JSON_NODES_MAX / 2 - 1;

/// An edit that leaves `base` unchanged: either it just fits and removes what it adds, or it is refused.
pub(super) fn edit_at_limit(draw: &mut Draw, base: &Value) -> (Edit, Expected) {
    let refused = |refusal| Expected::Refused(refusal);
    match draw.between(0, 10) {
        0 | 1 => (copy_twice_and_remove(json!(text(COPIED_BYTES))), Expected::Value(base.clone())),
        2 | 3 => (copy_twice_and_remove(json!(text(COPIED_BYTES + 1))), refused(Refusal::TooLarge)),
        4 => (copy_twice_and_remove(json!(vec![0; COPIED_ELEMENTS])), Expected::Value(base.clone())),
        5 => (copy_twice_and_remove(json!(vec![0; COPIED_ELEMENTS + 1])), refused(Refusal::TooManyNodes)),
        6 => too_large_at_once(draw),
        _ => (Edit::MergePatch(json!({ BIG_FIELD: text(CHANGE_BYTES_MAX) })), refused(Refusal::TooLarge)),
    }
}

/// Creates a missing document just within one of the limits, or replaces an existing one with a small value.
pub(super) fn large(draw: &mut Draw, base: &Base) -> (Edit, Expected) {
    let value = match base {
        Base::Present(..) => json!({ "small": true }),
        Base::Nothing | Base::Deleted(_) if draw.chance(600) => {
            json!({ BIG_FIELD: text(CHANGE_BYTES_MAX - ENVELOPE_BYTES_MAX) })
        }
        Base::Nothing | Base::Deleted(_) => json!({ BIG_FIELD: vec![0; JSON_NODES_MAX - 1] }),
    };
    (Edit::Put(value.clone()), Expected::Value(value))
}

/// A PUT that has too many bytes or too many nodes.
pub(super) fn too_large_at_once(draw: &mut Draw) -> (Edit, Expected) {
    if draw.chance(500) {
        (Edit::Put(json!({ BIG_FIELD: text(CHANGE_BYTES_MAX) })), Expected::Refused(Refusal::TooLarge))
    } else {
        (Edit::Put(json!({ BIG_FIELD: vec![0; JSON_NODES_MAX] })), Expected::Refused(Refusal::TooManyNodes))
    }
}

/// Adds, copies and removes a value. The copies count against the limit although none remains.
fn copy_twice_and_remove(value: Value) -> Edit {
    let from = format!("/{BIG_FIELD}");
    let to = "/copy";
    let copied = [json!({ "op": "copy", "from": from, "path": to }), json!({ "op": "remove", "path": to })];
    let added = std::iter::once(json!({ "op": "add", "path": from, "value": value }));
    let removed = std::iter::once(json!({ "op": "remove", "path": from }));
    let copies = std::iter::repeat_n(copied, 2).flatten();
    Edit::JsonPatch(added.chain(copies).chain(removed).collect())
}

fn text(bytes: usize) -> String {
    "x".repeat(bytes)
}
