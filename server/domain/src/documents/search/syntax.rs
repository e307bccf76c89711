//! The scanner for the query parameters `where`, `order` and `fields`. It reads field paths and literals, and points at
//! the position of a mistake. It also collects the unquoted words, so that `outline` can warn of likely typos.

use std::fmt;

use knot_formats::json;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::filter::RESERVED_OPERATORS;
use super::scalar::Scalar;

/// The characters that a name without quotes cannot have. They would make a habit from another language, such as
/// `age>3`, pass for the name of a field.
const NOT_IN_NAMES: &str = "\"()[]=<>!*";

/// A mistake in a parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyntaxError {
    parameter: &'static str,
    text: String,
    /// The position of the mistake, counted from 1.
    character: usize,
    problem: String,
    pub hint: &'static str,
}

impl fmt::Display for SyntaxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { parameter, text, character, problem, .. } = self;
        write!(f, "{problem} at character {character} of {parameter}={text}")
    }
}

/// The names that lead to a field. In an array, a name is a position.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FieldPath(pub(super) Vec<String>);

impl FieldPath {
    pub(super) fn find<'a>(&self, document: &'a Value) -> Option<&'a Value> {
        self.0.iter().try_fold(document, |value, name| match value.as_array() {
            Some(elements) => elements.get(array_index(name)?),
            None => value.get(name),
        })
    }
}

/// The position that a name stands for in an array. Only the plain form of a number counts, so `01` is none.
fn array_index(name: &str) -> Option<usize> {
    name.parse::<usize>().ok().filter(|index| index.to_string() == name)
}

/// A position in the text of one parameter.
pub(super) struct Scanner<'a> {
    parameter: &'static str,
    text: &'a str,
    pub(super) offset: usize,
    /// The fields that it has passed.
    pub(super) paths: Vec<FieldPath>,
    /// The names and strings without quotes that it has passed.
    pub(super) bare: Vec<(Role, &'a str)>,
}

/// How a word without quotes was read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The name in a path of one name.
    OnlyName,
    /// The first name of a longer path.
    FirstName,
    LaterName,
    /// A string value.
    Text,
    /// The operand of `like` or `ilike`.
    Pattern,
}

impl<'a> Scanner<'a> {
    pub(super) const fn new(parameter: &'static str, text: &'a str) -> Self {
        Self { parameter, text, offset: 0, paths: Vec::new(), bare: Vec::new() }
    }

    pub(super) fn restart(&mut self) {
        *self = Self::new(self.parameter, self.text);
    }

    pub(super) fn rest(&self) -> &'a str {
        &self.text[self.offset..]
    }

    pub(super) fn error(&self, problem: impl Into<String>, hint: &'static str) -> SyntaxError {
        let text = self.text.to_owned();
        let character = self.text[..self.offset].chars().count() + 1;
        SyntaxError { parameter: self.parameter, text, character, problem: problem.into(), hint }
    }

    /// Passes `wanted` if it is next.
    pub(super) fn take(&mut self, wanted: char) -> bool {
        let is_next = self.rest().starts_with(wanted);
        if is_next {
            self.offset += wanted.len_utf8();
        }
        is_next
    }

    pub(super) fn skip_spaces(&mut self) {
        while self.take(' ') {}
    }

    /// Passes a dot and `word`, if they are next and the word ends there.
    pub(super) fn take_word(&mut self, word: &str) -> bool {
        let is_next = self.next_word() == Some(word);
        if is_next {
            self.offset += 1 + word.len();
        }
        is_next
    }

    /// The unquoted text behind the dot that is next.
    pub(super) fn next_word(&self) -> Option<&'a str> {
        self.rest().strip_prefix('.')?.split(['.', ',']).next()
    }

    /// Fails unless the whole text has been read.
    pub(super) fn end(&self, hint: &'static str) -> Result<(), SyntaxError> {
        match self.rest().chars().next() {
            Some(next) => Err(self.error(format!("unexpected `{next}`"), hint)),
            None => Ok(()),
        }
    }

    /// Reads names up to the dot before a word that `is_keyword`.
    pub(super) fn path(&mut self, is_keyword: impl Fn(&str) -> bool) -> Result<FieldPath, SyntaxError> {
        let mut names = Vec::new();
        let mut has_more = true;
        while has_more {
            let start = self.offset;
            names.push(self.name()?);
            let written = &self.text[start..self.offset];
            has_more = self.next_word().is_some_and(|word| !is_keyword(word)) && self.take('.');

            let role = match (names.len(), has_more) {
                (1, false) => Role::OnlyName,
                (1, true) => Role::FirstName,
                _ => Role::LaterName,
            };
            if !written.starts_with('"') {
                self.bare.push((role, written));
            }
        }

        self.paths.push(FieldPath(names.clone()));
        Ok(FieldPath(names))
    }

    /// The text before the next of `ends`. The scanner does not move.
    pub(super) fn token(&self, ends: &[char]) -> &'a str {
        let token = self.rest().split(ends).next().unwrap_or_default();
        if ends.is_empty() { token } else { token.trim_end_matches(' ') }
    }

    /// Reads one value, which ends before one of `ends` unless it is quoted.
    pub(super) fn literal(&mut self, ends: &[char]) -> Result<Scalar<'static>, SyntaxError> {
        if self.rest().starts_with('"') {
            return Ok(Scalar::Text(self.quoted()?.into()));
        }

        let token = self.token(ends);
        self.check_unquoted_value(token)?;

        let literal = match token {
            "null" => Scalar::Null,
            "true" | "false" => Scalar::Bool(token == "true"),
            _ if is_json_number(token) => match json::parse(token) {
                Ok(Value::Number(number)) => Scalar::number(&number),
                _ => return Err(self.error("no document can hold this number", "put text in double quotes")),
            },
            _ => {
                self.bare.push((Role::Text, token));
                Scalar::Text(token.to_owned().into())
            }
        };
        self.offset += token.len();
        Ok(literal)
    }

    /// Reads a JSON string.
    pub(super) fn quoted(&mut self) -> Result<String, SyntaxError> {
        let mut strings = serde_json::Deserializer::from_str(self.rest()).into_iter::<String>();
        let Some(Ok(text)) = strings.next() else {
            let hint = "quote as in JSON: close the quotes, and write \\\" and \\\\ inside them";
            return Err(self.error("invalid quoted text", hint));
        };
        self.offset += strings.byte_offset();
        Ok(text)
    }

    /// Refuses a value without quotes that is more likely a mistake than a string.
    fn check_unquoted_value(&self, token: &str) -> Result<(), SyntaxError> {
        if token.is_empty() {
            Err(self.error("a value is missing", "write the empty string as \"\""))
        } else if token.starts_with(['(', '[', '{']) {
            let hint = "use `in` for one of several values and `cs` for arrays, or put text in double quotes";
            Err(self.error("expected a single value", hint))
        } else if token.starts_with('\'') {
            Err(self.error("unexpected `'`", "strings take double quotes, or none"))
        } else if token.trim() != token {
            Err(self.error("the value has a space at one end", "remove it, or put text in double quotes"))
        } else if token.split(',').skip(1).any(is_condition) {
            let hint = "give each condition its own `where`, or put text in double quotes";
            Err(self.error("the value contains another condition", hint))
        } else {
            Ok(())
        }
    }

    /// Reads one name of a path.
    fn name(&mut self) -> Result<String, SyntaxError> {
        const HINT: &str = "put the name of a field in double quotes if it has spaces or punctuation";
        if self.rest().starts_with('"') {
            return self.quoted();
        }

        let name = self.rest().split(['.', ',']).next().unwrap_or_default();
        for (at, character) in name.char_indices() {
            let is_leading_minus = at == 0 && character == '-';
            if character.is_whitespace() || NOT_IN_NAMES.contains(character) || is_leading_minus {
                self.offset += at;
                return Err(self.error(format!("unexpected `{character}`"), HINT));
            }
        }
        if name.is_empty() {
            return Err(self.error("the name of a field is missing", HINT));
        }

        self.offset += name.len();
        Ok(name.to_owned())
    }
}

fn is_json_number(token: &str) -> bool {
    token.starts_with(|first: char| first == '-' || first.is_ascii_digit())
        && token.ends_with(|last: char| last.is_ascii_digit())
        && serde_json::from_str::<IgnoredAny>(token).is_ok()
}

/// Whether the text has the form `FIELD.OPERATOR.VALUE`.
pub(super) fn is_condition(text: &str) -> bool {
    let Some((before_value, _)) = text.rsplit_once('.') else { return false };
    before_value.split('.').skip(1).any(|word| RESERVED_OPERATORS.contains(&word))
}
