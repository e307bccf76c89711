//! Reads JSON back without giving any field name a meaning.
//!
//! If any crate of a program turns on serde_json's feature `raw_value`, [`Value`] takes an object whose first field is
//! `$serde_json::private::RawValue` for wrapped JSON text. A document may have such a field.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

const RESERVED_PREFIX: &str = "$serde_json::private::";

/// Leaves only scalars to [`Value`], at several times its cost.
#[derive(Deserialize)]
#[serde(untagged)]
enum Exact {
    Object(BTreeMap<String, Exact>),
    Array(Vec<Exact>),
    Scalar(Value),
}

impl From<Exact> for Value {
    fn from(exact: Exact) -> Self {
        match exact {
            Exact::Object(fields) => fields.into_iter().collect(),
            Exact::Array(elements) => elements.into(),
            Exact::Scalar(value) => value,
        }
    }
}

/// Parses text that serde_json has written.
pub(crate) fn value(json: &str) -> Option<Value> {
    if json.contains(RESERVED_PREFIX) {
        serde_json::from_str::<Exact>(json).ok().map(Value::from)
    } else {
        serde_json::from_str(json).ok()
    }
}

pub(crate) fn object(json: &str) -> Option<Map<String, Value>> {
    if let Value::Object(fields) = value(json)? { Some(fields) } else { None }
}

/// For `deserialize_with`.
pub(crate) fn arrays<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, Vec<Value>>, D::Error> {
    let arrays = BTreeMap::<String, Vec<Exact>>::deserialize(from)?;
    Ok(arrays.into_iter().map(|(name, array)| (name, array.into_iter().map(Value::from).collect())).collect())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_name_that_serde_json_reserves_is_an_ordinary_field() {
        let json = r#"{"a":[{"$serde_json::private::RawValue":"[1]"},[],{},null,-1,1.0,18446744073709551615]}"#;
        assert_eq!(super::value(json).unwrap().to_string(), json);
    }
}
