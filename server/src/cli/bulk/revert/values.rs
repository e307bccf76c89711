//! Repeats kept changes on a reverted value, and expresses the result as a patch.
//!
//! With `--by`, a revert *undoes* the changes of one user, and *keeps* those of the others.
//!
//! The history has values, not operations. So a kept change is the difference between the versions before and after it,
//! and a three-way merge carries that difference over:
//!
//! ```text
//!  reverted   {"plan": "pro",  "tags": ["a"]}
//!  before     {"plan": "free", "tags": ["a", "spam"]}
//!  after      {"plan": "free", "tags": ["a", "spam", "b"]}
//!  result     {"plan": "pro",  "tags": ["a", "b"]}
//! ```
//!
//! The write of an earlier revert ends at the reverted value, so repeating it changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use knot_api::documents::{JSON_PATCH, MERGE_PATCH};
use knot_formats::pointer::below;
use knot_formats::three_way::{Dispute, Merged, element_name, merge};
use serde_json::{Map, Value, json};

/// A document without the undone changes.
#[derive(Default)]
pub(super) struct Reverted {
    /// `None` if the document does not exist.
    pub(super) value: Option<Value>,
    /// The pointers at which a kept change has replaced the value of an undone one.
    pub(super) replaced: BTreeSet<String>,
    /// The pointers at which a kept change has built on an undone one. They have the kept change's value.
    pub(super) entangled: BTreeSet<String>,
}

impl Reverted {
    /// Repeats the change that turned `before` into `after`.
    pub(super) fn keep(&mut self, before: Option<&Value>, after: Option<&Value>) {
        let reverted = self.value.as_ref();
        if before == after || reverted == after {
            return;
        }

        self.value = match (before, after, reverted) {
            (Some(before), Some(after), Some(reverted)) => {
                let Merged { mut value, disputes, .. } = merge(before, after, reverted);
                for dispute in disputes {
                    let pointers = if may_build_on(&dispute) { &mut self.entangled } else { &mut self.replaced };
                    pointers.insert(dispute.pointer);
                }
                keep_arrays_with_duplicates("", &mut value, after, reverted, &mut self.entangled);
                Some(value)
            }
            // An edit of a document whose creation is undone, or a creation in place of one whose delete is undone.
            (Some(_), Some(after), None) | (None, Some(after), Some(_)) => {
                self.entangled.insert(String::new());
                Some(after.clone())
            }
            // Any other creation, and a delete, do not depend on what was there.
            (None, Some(_), None) | (_, None, _) => after.cloned(),
        };
    }
}

/// The media type and body of a patch from one document to another. Unlike a PUT, a patch keeps the deadline, and
/// works for a document that is larger than a request.
pub(super) fn patch(from: &Value, to: &Value) -> (&'static str, Value) {
    // A merge patch keeps the identity of array elements, so concurrent edits of them still merge.
    if let Some(patch) = merge_patch(from, to) {
        return (MERGE_PATCH, patch);
    }

    let mut operations = Vec::new();
    json_patch("", from, to, &mut operations);
    (JSON_PATCH, operations.into())
}

/// Whether the kept value may still contain an undone change. An integer can be a counter. Any other scalar, and a
/// removal, have replaced what was there.
/// The kept change is the side `mine` of the merge.
fn may_build_on(dispute: &Dispute) -> bool {
    dispute.mine.as_ref().is_some_and(|kept| kept.is_i64() || kept.is_array() || kept.is_object())
}

/// Finds the arrays in which the merge has duplicated an element, gives them the kept value, and reports them.
///
/// Say that an undone change removed `"a"`, and a kept change added it again. The merge then has `"a"` twice, and
/// nothing tells whether the second author wanted one copy or two.
fn keep_arrays_with_duplicates(
    pointer: &str,
    merged: &mut Value,
    kept: &Value,
    reverted: &Value,
    entangled: &mut BTreeSet<String>,
) {
    if merged == kept || merged == reverted {
        return;
    }

    let [in_merged, in_kept, in_reverted] = [&*merged, kept, reverted].map(count_elements);
    let has_duplicates =
        in_merged.iter().any(|(name, count)| Some(count) > in_kept.get(name).max(in_reverted.get(name)));
    if has_duplicates {
        *merged = kept.clone();
        entangled.insert(pointer.to_owned());
    } else if let Value::Object(fields) = merged {
        for (name, field) in fields {
            keep_arrays_with_duplicates(&below(pointer, name), field, &kept[name], &reverted[name], entangled);
        }
    } else if let Value::Array(elements) = merged
        && in_merged == in_kept
        && in_kept == in_reverted
    {
        // All three arrays have the same elements, so a duplicate can only be inside one of them.
        for (at, element) in elements.iter_mut().enumerate() {
            keep_arrays_with_duplicates(&format!("{pointer}/{at}"), element, &kept[at], &reverted[at], entangled);
        }
    }
}

/// How often an array has each identifier, or each value that has none.
fn count_elements(array: &Value) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for element in array.as_array().into_iter().flatten() {
        *counts.entry(element_name(element)).or_default() += 1;
    }
    counts
}

/// Builds a merge patch (RFC 7396). Returns `None` if a field becomes null, which such a patch cannot say.
fn merge_patch(from: &Value, to: &Value) -> Option<Value> {
    let Value::Object(fields) = to else { return (!to.is_null()).then(|| to.clone()) };

    let removed = from.as_object().into_iter().flat_map(Map::keys).filter(|name| !fields.contains_key(*name));
    let mut patch: Map<String, Value> = removed.map(|name| (name.clone(), Value::Null)).collect();
    for (name, field) in fields.iter().filter(|(name, field)| from.get(name) != Some(field)) {
        patch.insert(name.clone(), merge_patch(&from[name], field)?);
    }
    Some(patch.into())
}

/// Appends the operations of a JSON Patch (RFC 6902) for the value at `pointer`.
fn json_patch(pointer: &str, from: &Value, to: &Value, operations: &mut Vec<Value>) {
    let (Value::Object(old), Value::Object(new)) = (from, to) else {
        operations.push(json!({"op": "add", "path": pointer, "value": to}));
        return;
    };

    let removed = old.keys().filter(|name| !new.contains_key(*name));
    operations.extend(removed.map(|name| json!({"op": "remove", "path": below(pointer, name)})));
    for (name, field) in new.iter().filter(|(name, field)| old.get(*name) != Some(field)) {
        json_patch(&below(pointer, name), &from[name], field, operations);
    }
}
