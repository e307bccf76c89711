//! Typed views of documents.
//!
//! Reading never fails. Writing produces a minimal merge patch, which preserves unknown fields and concurrent edits of
//! other fields.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// Reads a document as a record. Missing and mistyped fields take their defaults.
#[must_use]
pub fn read<T: DeserializeOwned + Serialize + Default>(document: &Value) -> T {
    if let Ok(record) = T::deserialize(document) {
        return record;
    }

    // Start from the defaults, and keep each given field with which the record still deserializes.
    let Value::Object(mut fields) = to_value(&T::default()) else { return T::default() };
    let Some(given) = document.as_object() else { return T::default() };
    for (name, value) in given {
        let Some(default) = fields.insert(name.clone(), value.clone()) else {
            // The record has no such field.
            fields.remove(name);
            continue;
        };
        if T::deserialize(&Value::Object(fields.clone())).is_err() {
            fields.insert(name.clone(), default);
        }
    }
    T::deserialize(&Value::Object(fields)).unwrap_or_default()
}

/// The merge patch (RFC 7396) from `document` to `record`, or `None` if nothing differs.
#[must_use]
pub fn patch<T: DeserializeOwned + Serialize + Default>(document: &Value, record: &T) -> Option<Value> {
    let Value::Object(current) = to_value(&read::<T>(document)) else { return None };
    let Value::Object(wanted) = to_value(record) else { return None };

    let mut changed = Map::new();
    for (name, value) in wanted {
        // A mistyped value reads as the default, so only a non-default value replaces it.
        if current.get(&name) != Some(&value) {
            let stored = document.get(&name);
            changed.insert(name, difference(stored, value));
        }
    }
    (!changed.is_empty()).then_some(Value::Object(changed))
}

/// The merge patch from `held` to `wanted`. It lists removed keys as null.
#[must_use]
pub fn difference(held: Option<&Value>, wanted: Value) -> Value {
    let (Some(Value::Object(held)), Value::Object(wanted)) = (held, &wanted) else {
        return wanted;
    };

    let mut patch = Map::new();
    for name in held.keys() {
        if !wanted.contains_key(name) {
            patch.insert(name.clone(), Value::Null);
        }
    }
    for (name, value) in wanted {
        if held.get(name) != Some(value) {
            patch.insert(name.clone(), difference(held.get(name), value.clone()));
        }
    }
    Value::Object(patch)
}

/// Whether a record is marked as deleted. `deleted_at` is never cleared, so a delete wins over a concurrent edit.
#[must_use]
pub fn is_deleted(document: &Value) -> bool {
    document.get("deleted_at").is_some_and(|at| !at.is_null())
}

fn to_value<T: Serialize>(record: &T) -> Value {
    serde_json::to_value(record).expect("a record has string keys and finite numbers")
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    struct Thing {
        name: String,
        count: u32,
        list: Vec<String>,
        owner: Option<String>,
    }

    #[test]
    fn mistyped_fields_take_defaults() {
        for (document, name, count) in [
            (json!({"name": "a", "count": 3, "more": true}), "a", 3),
            (json!({"name": 7, "count": 3}), "", 3),
            (json!({"name": "a", "count": -1, "list": [1]}), "a", 0),
            (json!({"name": null, "list": {}, "more": []}), "", 0),
            (json!("no object"), "", 0),
        ] {
            let thing: Thing = read(&document);
            assert_eq!((thing.name.as_str(), thing.count, thing.list.len()), (name, count, 0), "{document}");
        }
    }

    #[test]
    fn patch_is_minimal() {
        let document = json!({"name": "a", "count": "many", "list": ["x"], "more": {"deep": 1}, "owner": "ann"});
        let mut thing: Thing = read(&document);
        assert_eq!(patch(&document, &thing), None);
        thing.name = "b".to_owned();
        thing.owner = None;
        assert_eq!(patch(&document, &thing), Some(json!({"name": "b", "owner": null})));
        thing.count = 2;
        thing.list.clear();
        assert_eq!(patch(&document, &thing), Some(json!({"name": "b", "owner": null, "count": 2, "list": []})));
    }

    #[test]
    fn patch_nulls_removed_keys() {
        let (held, wanted) = (json!({"a": 1, "b": {"c": 1, "d": 2}}), json!({"b": {"c": 3}}));
        assert_eq!(difference(Some(&held), wanted), json!({"a": null, "b": {"c": 3, "d": null}}));
    }
}
