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
#[doc(hidden)]
pub use knot_json::{Flat, write_text};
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
    /// The line of the error, from 1.
    pub(crate) line: usize,
    /// The column of the error, from 1, in characters.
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
    let mut checks = LossChecks { floats: Floats::new(text), loss: None, path: Vec::new() };
    let mut deserializer = serde_json::Deserializer::from_str(text);
    let parsed = knot_json::read(&mut deserializer, &mut checks).and_then(|value| {
        deserializer.end()?;
        Ok(value)
    });

    parsed.map_err(|error| match checks.loss {
        Some(loss) => explain::loss(text, &error, &loss, &checks.path),
        None => explain::syntax(text, &error),
    })
}

/// Parses an object in UTF-8 into `flat`. Returns false for any other input, and [`read`] then tells what is wrong.
#[doc(hidden)]
#[inline(never)]
pub fn read_flat(bytes: &[u8], flat: &mut Flat) -> bool {
    let Ok(text) = str::from_utf8(bytes) else { return false };
    let mut checks = LossChecks { floats: Floats::new(text), loss: None, path: Vec::new() };
    let mut deserializer = serde_json::Deserializer::from_str(text);
    flat.read(&mut deserializer, &mut checks) && deserializer.end().is_ok()
}

/// Valid JSON that parsing would alter.
enum Loss<'a> {
    DuplicateField,
    Number(&'a str),
}

/// Stops the reader at the first [`Loss`], and remembers it for the error message.
struct LossChecks<'a> {
    floats: Floats<'a>,
    loss: Option<Loss<'a>>,
    /// Path to the error, innermost first.
    path: Vec<String>,
}

impl Checks for LossChecks<'_> {
    /// Reparses the literal: `serde_json` can get the last digit wrong without a feature that would affect the whole
    /// build.
    fn float(&mut self, nearly: f64) -> Option<f64> {
        let written = self.floats.next().unwrap_or_default();
        let value = written.parse().unwrap_or(nearly);
        if number::is_lossless(written, value) {
            return Some(value);
        }
        self.loss = Some(Loss::Number(written));
        None
    }

    fn accepts_duplicate(&mut self) -> bool {
        self.loss = Some(Loss::DuplicateField);
        false
    }

    fn failed_in(&mut self, step: &dyn fmt::Display) {
        self.path.push(step.to_string());
    }
}
