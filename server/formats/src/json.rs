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

use knot_json::Checks;
use knot_node::text;
use serde_json::Value;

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
    let value = knot_json::read(&mut deserializer, &mut state);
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

impl Checks for State<'_> {
    /// Reparses the literal: `serde_json` can get the last digit wrong without a feature that would affect the whole
    /// build.
    fn float(&mut self, nearly: f64) -> Option<f64> {
        let written = self.floats.next().unwrap_or_default();
        let value = written.parse().unwrap_or(nearly);
        if number::is_lossless(written, value) {
            return Some(value);
        }
        self.fault = Some(Fault::Number(written));
        None
    }

    fn accepts_duplicate(&mut self) -> bool {
        self.fault = Some(Fault::DuplicateField);
        false
    }

    fn failed_in(&mut self, step: &dyn fmt::Display) {
        self.path.push(step.to_string());
    }
}
