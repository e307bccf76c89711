//! Reads JSON values in which no field name has a special meaning.
//!
//! If any crate of a program turns on serde_json's feature `raw_value`, [`Value`] takes an object whose first field is
//! `$serde_json::private::RawValue` for wrapped JSON text. A document may have such a field, so knot reads documents
//! with [`Exact`]. For a user's input, [`read`] builds the same value and applies [`Checks`] on the way.
//!
//! This crate is internal, and any release can change it. It is separate because both the engine and the client need
//! it, and neither depends on the other. Programs use `knot_api::ExactValue`.

#![deny(missing_docs)]

mod flat;

use std::fmt;

use serde::de::{Deserialize, DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Value};

pub use self::flat::{Children, Flat, Item, write_text};

/// Deserializes any JSON value. If an object repeats a field, the last value counts.
#[derive(Debug)]
pub struct Exact(pub Value);

impl<'de> Deserialize<'de> for Exact {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        read(from, &mut Unchecked).map(Self)
    }
}

/// Decides about the input that a reader could alter in silence.
pub trait Checks {
    /// The value to keep for the next floating-point number, or `None` to reject the input.
    fn float(&mut self, parsed: f64) -> Option<f64>;

    /// Whether a field that its object already has may replace the earlier value.
    fn accepts_duplicate(&mut self) -> bool;

    /// After an error, receives each field name or array index on the path to it, innermost first.
    fn failed_in(&mut self, step: &dyn fmt::Display);
}

/// Deserializes one value. If `checks` rejects it, the error has a position and no message.
pub fn read<'de, D: Deserializer<'de>>(from: D, checks: &mut impl Checks) -> Result<Value, D::Error> {
    Reader(checks).deserialize(from)
}

struct Unchecked;

impl Checks for Unchecked {
    fn float(&mut self, parsed: f64) -> Option<f64> {
        Some(parsed)
    }

    fn accepts_duplicate(&mut self) -> bool {
        true
    }

    fn failed_in(&mut self, _: &dyn fmt::Display) {}
}

/// Builds one value, and lends the checks to the readers of its children.
struct Reader<'a, C>(&'a mut C);

impl<'de, C: Checks> DeserializeSeed<'de> for Reader<'_, C> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de, C: Checks> Visitor<'de> for Reader<'_, C> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        self.0.float(value).map(Value::from).ok_or_else(|| E::custom(""))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut elements = Vec::new();
        loop {
            let next = access.next_element_seed(Reader(&mut *self.0));
            match next.inspect_err(|_| self.0.failed_in(&elements.len()))? {
                Some(element) => elements.push(element),
                None => return Ok(Value::Array(elements)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(name) = access.next_key::<String>()? {
            let entry = fields.entry(name);
            let value = if matches!(entry, Entry::Vacant(_)) || self.0.accepts_duplicate() {
                access.next_value_seed(Reader(&mut *self.0))
            } else {
                Err(A::Error::custom(""))
            };
            let value = value.inspect_err(|_| self.0.failed_in(entry.key()))?;
            *entry.or_insert(Value::Null) = value;
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reread(json: &str) -> String {
        serde_json::from_str::<Exact>(json).unwrap().0.to_string()
    }

    #[test]
    fn a_name_that_serde_json_reserves_is_an_ordinary_field() {
        let json = r#"{"a":[{"$serde_json::private::RawValue":"[1]"},[],{},null,-1,1.0,18446744073709551615]}"#;
        assert_eq!(reread(json), json);
    }

    #[test]
    fn the_last_value_of_a_repeated_field_counts() {
        assert_eq!(reread(r#"{"a":1,"b":2,"a":3}"#), r#"{"a":3,"b":2}"#);
    }
}
