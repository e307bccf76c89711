//! Edits with exactly one flaw.
//!
//! Each comes with the result that the *oracle*, the testkit's own model of edits, expects on the value `base`.

use knot_engine::documents::Edit;
use serde_json::{Value, json};

use super::{Expected, Refusal, oracle, patch, patched, put as checked_put, values};
use crate::Backend;
use crate::draw::Draw;

/// A field that is never generated.
const MISSING_FIELD: &str = "none";

/// Draws a flawed PUT, patch or increment. The oracle decides whether a borderline edit is refused.
pub(super) fn flawed_edit(draw: &mut Draw, base: &Value, backend: Backend) -> (Edit, Expected) {
    match draw.between(0, 20) {
        0 | 1 => put(draw),
        2 => {
            let value = draw.pick(&[json!([1]), json!("text"), json!(7), json!(null)]).clone();
            (Edit::MergePatch(value), Expected::Refused(Refusal::NotAnObject))
        }
        3 => {
            let patch = values::nested(draw, oracle::levels_max() + 1);
            let expected = oracle::merged(base, &patch);
            (Edit::MergePatch(patch), expected)
        }
        4 => {
            let patch = draw.pick(&[json!({ "op": "remove", "path": "/a" }), json!("remove"), json!(null)]).clone();
            (Edit::JsonPatch(patch), Expected::Refused(Refusal::Patch))
        }
        5..8 => {
            let missing = missing_pointer(draw, base);
            let end = pointer_past_end(draw, base, 0);
            let pointer = draw.pick(&["", "a", "/none/a", missing.as_str(), end.as_str()]).to_string();
            let by = values::step(draw);
            let expected = oracle::increased(base, &pointer, by, backend);
            (Edit::Increment { pointer, by }, expected)
        }
        _ => patch(draw, base),
    }
}

/// A JSON Patch with an invalid last operation.
pub(super) fn patch(draw: &mut Draw, base: &Value) -> (Edit, Expected) {
    let count = draw.index(3);
    let mut operations = patch::operations(draw, base, count);
    let patched_so_far = match oracle::patched(base, &operations) {
        Expected::Value(value) => value,
        Expected::Deleted | Expected::Refused(_) | Expected::Stale => base.clone(),
    };
    operations.push(flawed_operation(draw, &patched_so_far));
    patched(base, operations)
}

/// An invalid document, or one at the depth limit.
pub(super) fn put(draw: &mut Draw) -> (Edit, Expected) {
    let levels = oracle::levels_max() + draw.index(2);
    let deep = values::nested(draw, levels);
    checked_put(draw.pick(&[json!([]), json!("text"), json!(null), json!(1), deep.clone(), deep]).clone())
}

/// A value that resembles `value`, but fails a `test` against it.
fn unequal_value(value: Option<&Value>) -> Value {
    match value.and_then(Value::as_f64) {
        // In a huge number, rounding would swallow the half.
        Some(number) if number.abs() < 1e9 => json!(number + 0.5),
        _ => json!([value]),
    }
}

/// Adds, removes or changes one field or element.
pub(super) fn near_miss(draw: &mut Draw, value: &Value) -> Value {
    let mut value = value.clone();
    match &mut value {
        Value::Object(fields) => match (draw.index(3), fields.keys().next_back().cloned()) {
            (0, Some(key)) => drop(fields.remove(&key)),
            (1, Some(key)) => fields[&key] = near_miss(draw, &fields[&key]),
            _ => drop(fields.insert(MISSING_FIELD.to_owned(), Value::Null)),
        },
        Value::Array(elements) => match (draw.index(3), elements.pop()) {
            (0, Some(_)) => {}
            (1, Some(last)) => elements.push(near_miss(draw, &last)),
            (_, last) => elements.extend(last.into_iter().chain([Value::Null])),
        },
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => return unequal_value(Some(&value)),
    }
    value
}

/// A JSON Patch operation that is malformed, does not apply to `value`, or is near the depth limit.
fn flawed_operation(draw: &mut Draw, value: &Value) -> Value {
    let pointers = patch::pointers(value);
    let pointer = if pointers.is_empty() { "/none".to_owned() } else { draw.pick(&pointers).clone() };
    let missing = missing_pointer(draw, value);
    let op = draw.pick(&["add", "remove", "replace", "test"]).to_string();

    match draw.between(0, 16) {
        0 | 1 => json!({ "op": "test", "path": pointer, "value": unequal_value(value.pointer(&pointer)) }),
        2 => json!({ "op": "test", "path": missing, "value": null }),
        3 => json!({ "op": "remove", "path": missing }),
        4 => json!({ "op": "replace", "path": missing, "value": 1 }),
        5 => json!({ "op": "add", "path": format!("{missing}/a"), "value": 1 }),
        6 => json!({ "op": "add", "path": pointer_past_end(draw, value, 1), "value": 1 }),
        // A value cannot move into itself.
        7 => json!({ "op": "move", "from": pointer, "path": format!("{pointer}/a") }),
        8 => json!({ "op": "move", "from": missing, "path": "/a" }),
        9 => json!({ "op": "copy", "from": missing, "path": "/a" }),
        // A pointer must begin with a slash, and its only escapes are `~0` and `~1`.
        10 => json!({ "op": op, "path": format!("a{pointer}"), "value": 1 }),
        11 => json!({ "op": op, "path": format!("{pointer}~2"), "value": 1 }),
        12 => draw
            .pick(&[
                json!({ "op": "mend", "path": "/a" }),
                json!({ "path": "/a", "value": 1 }),
                json!({ "op": "add", "path": "/a" }),
                json!({ "op": "add", "value": 1 }),
                json!({ "op": "copy", "path": "/a" }),
                json!({ "op": 7, "path": "/a", "value": 1 }),
                json!("remove"),
            ])
            .clone(),
        13 => json!({ "op": "add", "path": "", "value": values::nested(draw, oracle::levels_max() + 1) }),
        14 => {
            let levels = oracle::levels_max() - draw.index(3);
            json!({ "op": "add", "path": "/deep", "value": values::nested(draw, levels) })
        }
        _ => json!({ "op": "replace", "path": "", "value": draw.pick(&[json!([1]), json!("text"), json!(null)]) }),
    }
}

/// A pointer with a missing last token.
fn missing_pointer(draw: &mut Draw, value: &Value) -> String {
    let pointers = patch::pointers(value);
    let parent = if pointers.is_empty() || draw.chance(300) { String::new() } else { draw.pick(&pointers).clone() };
    let token = match value.pointer(&parent) {
        Some(Value::Array(elements)) => invalid_index(draw, elements.len(), elements.len()),
        _ => MISSING_FIELD.to_owned(),
    };
    format!("{parent}/{token}")
}

/// A pointer into an array of `value`. Its index is malformed, or `by` more than the length.
fn pointer_past_end(draw: &mut Draw, value: &Value, by: usize) -> String {
    let pointers = patch::pointers(value);
    let arrays = pointers.into_iter().filter_map(|pointer| Some((value.pointer(&pointer)?.as_array()?.len(), pointer)));
    let arrays: Vec<(usize, String)> = arrays.collect();
    if arrays.is_empty() {
        return format!("/{MISSING_FIELD}/{MISSING_FIELD}");
    }
    let (length, pointer) = draw.pick(&arrays);
    // `-` would be a valid place to add to, so a malformed index replaces it.
    format!("{pointer}/{}", invalid_index(draw, *length, length + by).replace('-', "+0"))
}

/// A token that names no element of an array of `length` elements.
fn invalid_index(draw: &mut Draw, length: usize, out_of_range: usize) -> String {
    match draw.index(9) {
        0 => "-".to_owned(),
        1 => format!("0{}", length.saturating_sub(1)),
        2 => "+0".to_owned(),
        3 => "a".to_owned(),
        // This is one more than `u64::MAX`.
        4 => "18446744073709551616".to_owned(),
        _ => out_of_range.to_string(),
    }
}
