//! Turns a PUT or merge patch into a JSON Patch that replaces whole arrays, for when its diff exceeds one change.
//!
//! The diff of two arrays can be larger than either: it removes each old element, and records each move. Writing a
//! new array costs only what it holds.

use std::borrow::Cow;

use serde_json::{Map, Value, json};

use crate::documents::Edit;
use crate::documents::json::{merged, pointer_push};

/// The JSON Patch that gives `old` the edit's result, and sets each changed array as a whole. `None` for other edits.
pub(crate) fn patch(old: &Value, edit: &Edit) -> Option<Edit> {
    let new = match edit {
        Edit::Put(new) => Cow::Borrowed(new),
        Edit::MergePatch(patch) => Cow::Owned(merged(old.clone(), patch)),
        Edit::JsonPatch(_) | Edit::Increment { .. } | Edit::Delete => return None,
    };

    let mut operations = Vec::new();
    push_difference(old.as_object()?, new.as_object()?, "", &mut operations);
    Some(Edit::JsonPatch(operations.into()))
}

fn push_difference(old: &Map<String, Value>, new: &Map<String, Value>, pointer: &str, operations: &mut Vec<Value>) {
    let path = |key: &str| {
        let mut path = pointer.to_owned();
        pointer_push(&mut path, key);
        path
    };

    for (key, value) in new {
        match (old.get(key), value) {
            (Some(Value::Object(old)), Value::Object(new)) => push_difference(old, new, &path(key), operations),
            (Some(old), _) if old == value => {}
            (_, _) => operations.push(json!({"op": "add", "path": path(key), "value": value})),
        }
    }

    let removed = old.keys().filter(|key| !new.contains_key(*key));
    operations.extend(removed.map(|key| json!({"op": "remove", "path": path(key)})));
}
