//! JSON values in which no field name has a special meaning.

use std::fmt;

use knot_json::Exact;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// Deserializes any document unchanged.
///
/// If any crate of a program turns on serde_json's feature `raw_value`, [`Value`] takes an object whose first field is
/// `$serde_json::private::RawValue` for wrapped JSON text. Use this type for documents that others may write.
///
/// ```
/// let json = r#"{"a":[{"$serde_json::private::RawValue":"[1]"},null,true,-1,1.0,18446744073709551615]}"#;
/// let read: knot_api::ExactValue = serde_json::from_str(json)?;
/// assert_eq!(serde_json::Value::from(read).to_string(), json);
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExactValue(Value);

impl ExactValue {
    /// Like [`serde_json::from_slice`].
    pub fn parse(json: &[u8]) -> serde_json::Result<Value> {
        serde_json::from_slice::<Self>(json).map(Value::from)
    }

    /// Deserializes a [`Value`], as for `deserialize_with`.
    pub fn required<'de, D: Deserializer<'de>>(from: D) -> Result<Value, D::Error> {
        Exact::deserialize(from).map(|Exact(value)| value)
    }

    /// Like [`ExactValue::required`], with `None` for null.
    pub fn optional<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Value>, D::Error> {
        Ok(Option::<Self>::deserialize(from)?.map(Value::from))
    }

    /// Like [`ExactValue::optional`], but accepts only an object or null.
    pub(crate) fn optional_object<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Map<String, Value>>, D::Error> {
        let fields = Option::<std::collections::BTreeMap<String, Self>>::deserialize(from)?;
        Ok(fields.map(|fields| fields.into_iter().map(|(name, value)| (name, value.0)).collect()))
    }
}

impl From<ExactValue> for Value {
    fn from(exact: ExactValue) -> Self {
        exact.0
    }
}

impl fmt::Display for ExactValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<'de> Deserialize<'de> for ExactValue {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::required(from).map(Self)
    }
}
