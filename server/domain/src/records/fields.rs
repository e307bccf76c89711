//! Lenient field readers: missing and mistyped values read as empty. Unknown fields are preserved, since another
//! version may have written them.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

pub(crate) fn text(value: &Value, name: &str) -> String {
    value.get(name).and_then(Value::as_str).unwrap_or_default().to_owned()
}

pub(crate) fn number(value: &Value, name: &str) -> u32 {
    value.get(name).and_then(Value::as_u64).and_then(|number| u32::try_from(number).ok()).unwrap_or_default()
}

/// Reads a time in Unix milliseconds.
pub(crate) fn time(value: &Value, name: &str) -> Option<i64> {
    value.get(name).and_then(Value::as_i64)
}

pub(crate) fn flag(value: &Value, name: &str) -> bool {
    value.get(name).and_then(Value::as_bool).unwrap_or_default()
}

/// Sets are stored as `{element: true}`, so that concurrent additions merge.
pub(crate) fn set(value: &Value, name: &str) -> BTreeSet<String> {
    let elements = value.get(name).and_then(Value::as_object).into_iter().flatten();
    elements.filter(|(_, is_in)| **is_in == Value::Bool(true)).map(|(element, _)| element.clone()).collect()
}

/// The merge patch that turns one [`set`] into another, or `None` if they are equal.
pub(crate) fn set_patch(old: &BTreeSet<String>, new: &BTreeSet<String>) -> Option<Value> {
    let removed = old.difference(new).map(|element| (element.clone(), Value::Null));
    let added = new.difference(old).map(|element| (element.clone(), Value::Bool(true)));
    let patch: Map<String, Value> = removed.chain(added).collect();
    (!patch.is_empty()).then_some(Value::Object(patch))
}

/// The stored form of a [`set`].
pub(crate) fn set_value<'a>(elements: impl IntoIterator<Item = &'a String>) -> Value {
    Value::Object(elements.into_iter().map(|element| (element.clone(), json!(true))).collect())
}

/// The merge patch that marks a record as deleted.
#[must_use]
pub(crate) fn deletion(at: i64) -> Value {
    json!({"deleted_at": at})
}

/// The merge patch that marks a record as revoked.
pub(crate) fn revocation(at: i64) -> Value {
    json!({"revoked_at": at})
}
