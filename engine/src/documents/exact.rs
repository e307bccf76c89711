//! Parses JSON that the engine has written, and keeps every field as it is.
//!
//! The parser of `serde_json::Value` can give certain field names a special meaning. [`knot_json`] has the details.

use std::collections::BTreeMap;

use knot_json::Exact;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

pub(crate) fn value(json: &str) -> Option<Value> {
    serde_json::from_str(json).ok().map(|Exact(value)| value)
}

pub(crate) fn object(json: &str) -> Option<Map<String, Value>> {
    if let Value::Object(fields) = value(json)? { Some(fields) } else { None }
}

/// Reads a map of arrays, for serde's `deserialize_with`.
pub(crate) fn arrays<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, Vec<Value>>, D::Error> {
    let arrays = BTreeMap::<String, Vec<Exact>>::deserialize(from)?;
    Ok(arrays.into_iter().map(|(name, array)| (name, array.into_iter().map(|Exact(value)| value).collect())).collect())
}
