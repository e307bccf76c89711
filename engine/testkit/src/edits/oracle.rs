//! Predicts edits with the `json-patch` crate (RFC 6902, RFC 7396) and the engine's documented limits.

use knot_engine::documents::{JSON_DEPTH_MAX, JSON_NODES_MAX};
use serde_json::{Map, Value};

use super::{Expected, Refusal};
use crate::Backend;

/// Counters must be exact as doubles.
const COUNTER_MAX: u64 = 1 << 53;

pub(super) fn levels_max() -> usize {
    JSON_DEPTH_MAX
}

/// Expects `value` if it is a valid document, and otherwise the refusal for the first rule that it breaks.
pub(super) fn checked(value: Value) -> Expected {
    if !value.is_object() {
        Expected::Refused(Refusal::NotAnObject)
    } else if levels(&value) > JSON_DEPTH_MAX {
        Expected::Refused(Refusal::TooDeep)
    } else if nodes(&value) > JSON_NODES_MAX {
        Expected::Refused(Refusal::TooManyNodes)
    } else {
        Expected::Value(value)
    }
}

pub(super) fn patched(base: &Value, operations: &[Value]) -> Expected {
    let mut value = base.clone();
    for (index, operation) in operations.iter().enumerate() {
        if let Err(refusal) = apply(&mut value, operation, index) {
            return Expected::Refused(refusal);
        }
    }
    checked(value)
}

/// Applies one JSON Patch operation. A failed `test` reports `index`, its position in the patch.
pub(super) fn apply(value: &mut Value, operation: &Value, index: usize) -> Result<(), Refusal> {
    let parsed: json_patch::PatchOperation = serde_json::from_value(operation.clone()).map_err(|_| Refusal::Patch)?;
    if let json_patch::PatchOperation::Test(test) = &parsed {
        // The RFC compares numbers by value; the crate compares representations.
        let found = value.pointer(test.path.as_str());
        let holds = found.is_some_and(|found| by_value(found) == by_value(&test.value));
        return if holds { Ok(()) } else { Err(Refusal::PatchTest(index)) };
    }
    json_patch::patch_unsafe(value, &[parsed]).map_err(|_| Refusal::Patch)?;
    if levels(value) > JSON_DEPTH_MAX { Err(Refusal::TooDeep) } else { Ok(()) }
}

pub(super) fn merged(base: &Value, patch: &Value) -> Expected {
    let mut value = base.clone();
    json_patch::merge(&mut value, patch);
    checked(value)
}

/// The expected result of an increment.
pub(super) fn increased(base: &Value, pointer: &str, by: i64, document: Backend) -> Expected {
    match try_increment(base, pointer, by, document) {
        Some(value) => checked(value),
        None => Expected::Refused(Refusal::Increment),
    }
}

/// Adds `by` to the integer at `pointer`. A missing field of an object counts as zero.
fn try_increment(base: &Value, pointer: &str, by: i64, document: Backend) -> Option<Value> {
    let (parent, token) = pointer.rsplit_once('/')?;
    let present = match base.pointer(pointer) {
        Some(number) => number.as_i64()?,
        None => 0,
    };
    let sum = present.checked_add(by)?;
    if document != Backend::Model && sum.unsigned_abs() > COUNTER_MAX {
        return None;
    }

    let mut value = base.clone();
    if let Some(number) = value.pointer_mut(pointer) {
        *number = sum.into();
    } else {
        let key = token.replace("~1", "/").replace("~0", "~");
        value.pointer_mut(parent)?.as_object_mut()?.insert(key, sum.into());
    }
    Some(value)
}

/// Escapes `key` as a token of a JSON Pointer.
pub(super) fn escaped(key: &str) -> String {
    key.replace('~', "~0").replace('/', "~1")
}

/// Counts the descendants of `value`.
pub(super) fn nodes(value: &Value) -> usize {
    children(value).map(|child| 1 + nodes(child)).sum()
}

pub(super) fn levels(value: &Value) -> usize {
    let is_container = value.is_object() || value.is_array();
    usize::from(is_container) + children(value).map(levels).max().unwrap_or_default()
}

fn children(value: &Value) -> Box<dyn Iterator<Item = &Value> + '_> {
    match value {
        Value::Object(fields) => Box::new(fields.values()),
        Value::Array(elements) => Box::new(elements.iter()),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Box::new(std::iter::empty()),
    }
}

/// Normalizes whole floats to integers.
fn by_value(value: &Value) -> Value {
    match value {
        Value::Number(number) if number.is_f64() => {
            let shortest = number.as_f64().map(|number| format!("{number}")).unwrap_or_default();
            shortest.parse::<i64>().map_or_else(|_| value.clone(), Value::from)
        }
        Value::Array(elements) => elements.iter().map(by_value).collect(),
        Value::Object(fields) => {
            let fields: Map<String, Value> = fields.iter().map(|(key, field)| (key.clone(), by_value(field))).collect();
            Value::Object(fields)
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_test_compares_numbers_by_value() {
        let base = json!({ "a": [1, 2.5] });
        let test = |value: Value| patched(&base, &[json!({ "op": "test", "path": "/a", "value": value })]);
        assert_eq!(test(json!([1.0, 2.5])), Expected::Value(base.clone()));
        assert_eq!(test(json!([1.5, 2.5])), Expected::Refused(Refusal::PatchTest(0)));
    }

    #[test]
    fn increments_find_integers_and_free_members() {
        let base = json!({ "n": 5, "list": [7], "text": "x", "large": 1_u64 << 53 });
        let by_two = |pointer| increased(&base, pointer, 2, Backend::Automerge);
        let refused = Expected::Refused(Refusal::Increment);
        for (pointer, place, expected) in [("/n", "/n", 7), ("/list/0", "/list/0", 9), ("/a~1b", "/a~1b", 2)] {
            let Expected::Value(value) = by_two(pointer) else { panic!("{pointer} is refused") };
            assert_eq!(value.pointer(place), Some(&json!(expected)));
        }
        for pointer in ["", "n", "/text", "/list", "/list/1", "/list/-", "/none/x", "/large"] {
            assert_eq!(by_two(pointer), refused, "{pointer}");
        }
    }
}
