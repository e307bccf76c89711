//! Lossless JSON parsing for the API, pages and CLI.
//!
//! Rejects input that `serde_json` would silently alter: duplicate fields, and numbers that fit neither 64 bits nor a
//! double.

mod explain;
mod number;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt;

use knot_node::text;
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::map::Entry;
use serde_json::{Map, Value};

use self::number::Floats;

/// Why a text was not accepted as JSON, and where.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what} (line {line}, column {column})")]
pub struct JsonError {
    pub(crate) what: String,
    /// What the user can do about it.
    pub hint: Cow<'static, str>,
    /// 1-based.
    pub(crate) line: usize,
    /// 1-based, in characters.
    pub(crate) column: usize,
}

/// Parses UTF-8 or UTF-16, with an optional byte order mark.
pub fn read(bytes: &[u8]) -> Result<Value, JsonError> {
    match text::decode(bytes) {
        Ok(text) => parse(&text),
        Err(error) => Err(explain::not_text(bytes, error)),
    }
}

/// Parses text nested at most 128 levels deep.
pub fn parse(text: &str) -> Result<Value, JsonError> {
    let text = text.strip_prefix('\u{FEFF}').unwrap_or(text);
    let mut state = State { floats: Floats::new(text), fault: None, path: Vec::new() };
    let mut deserializer = serde_json::Deserializer::from_str(text);
    let value = Reader(&mut state).deserialize(&mut deserializer);
    value.and_then(|value| deserializer.end().map(|()| value)).map_err(|error| match state.fault {
        Some(fault) => explain::fault(text, &error, &fault, &state.path),
        None => explain::syntax(text, &error),
    })
}

enum Fault<'a> {
    DuplicateField,
    Number(&'a str),
}

struct State<'a> {
    floats: Floats<'a>,
    fault: Option<Fault<'a>>,
    /// Path to the error, innermost first.
    path: Vec<String>,
}

struct Reader<'s, 'a>(&'s mut State<'a>);

impl<'de> DeserializeSeed<'de> for Reader<'_, '_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Reader<'_, '_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    /// Reparses the literal: `serde_json` can get the last digit wrong without a feature that would affect the whole
    /// build.
    fn visit_f64<E: serde::de::Error>(self, nearly: f64) -> Result<Value, E> {
        let written = self.0.floats.next().unwrap_or_default();
        let value = written.parse().unwrap_or(nearly);
        if number::is_lossless(written, value) {
            return Ok(value.into());
        }
        self.0.fault = Some(Fault::Number(written));
        Err(E::custom(""))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::String(value.to_owned()))
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(Value::String(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut elements = Vec::new();
        loop {
            match access.next_element_seed(Reader(&mut *self.0)) {
                Ok(Some(element)) => elements.push(element),
                Ok(None) => return Ok(Value::Array(elements)),
                Err(error) => {
                    self.0.path.push(elements.len().to_string());
                    return Err(error);
                }
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(key) = access.next_key::<String>()? {
            match fields.entry(key) {
                Entry::Vacant(place) => match access.next_value_seed(Reader(&mut *self.0)) {
                    Ok(value) => {
                        place.insert(value);
                    }
                    Err(error) => {
                        self.0.path.push(place.key().clone());
                        return Err(error);
                    }
                },
                Entry::Occupied(place) => {
                    self.0.path.push(place.key().clone());
                    self.0.fault = Some(Fault::DuplicateField);
                    return Err(A::Error::custom(""));
                }
            }
        }
        Ok(Value::Object(fields))
    }
}
