//! Turns JSON parse errors into actionable messages.

use std::borrow::Cow;

use knot_engine::documents::JSON_DEPTH_MAX;
use knot_node::text::NotText;

use super::number::literal_at;
use super::{JsonError, Loss};
use crate::pointer::escape;

/// Maximum characters of input quoted in an error.
const SHOWN_MAX: usize = 80;
const GZIP: &[u8] = b"\x1F\x8B";

const NUMBER_HINT: &str =
    "integers are limited to 64 bits and decimals to doubles (15 to 17 digits); send it as a string, or round it first";

const NUMBER_FORM: (&str, &str) =
    ("malformed number", "write it like -12, 0.5 or 1e9, or put it in double quotes if it is a string");

/// What is wrong with a text, and the hint on how to correct it.
type Cause = (Cow<'static, str>, &'static str);

pub(super) fn not_text(bytes: &[u8], error: NotText) -> JsonError {
    let NotText { line, column, byte } = error;
    let (what, hint) = if bytes.starts_with(GZIP) {
        ("the text is compressed with gzip".to_owned(), "send it uncompressed")
    } else {
        (
            format!("the text is not UTF-8: it has the byte 0x{byte:02X}, as in a code page such as Windows-1252"),
            "save or send it as UTF-8",
        )
    };
    JsonError { what, hint: hint.into(), line, column }
}

/// Explains why valid JSON was refused. `path` leads to the value, innermost name first.
pub(super) fn loss(text: &str, error: &serde_json::Error, loss: &Loss<'_>, path: &[String]) -> JsonError {
    let pointer: String = path.iter().rev().map(|part| format!("/{}", escape(part))).collect();
    let pointer = excerpt(&pointer);

    let (what, hint) = match loss {
        Loss::DuplicateField => {
            (format!("the field {pointer} appears twice"), "remove or rename one of the duplicates")
        }
        Loss::Number(number) => {
            (format!("the number {} at {pointer} cannot be stored exactly", excerpt(number)), NUMBER_HINT)
        }
    };
    error_at(text, offset(text, error), what, hint)
}

/// Explains an error of `serde_json` by the most specific cause that can be found.
pub(super) fn syntax(text: &str, error: &serde_json::Error) -> JsonError {
    let offset = offset(text, error);
    // `serde_json` exposes the cause only as text. A test pins these messages.
    let message = error.to_string();
    let message = message.split(" at line ").next().unwrap_or_default();

    if message == "recursion limit exceeded" {
        let what = format!("nested deeper than {JSON_DEPTH_MAX} levels");
        return error_at(text, offset, what, "move nested values into separate documents");
    }
    if message == "number out of range" {
        let (start, _) = word(text, offset);
        let number = literal_at(text, start);
        return error_at(text, offset, format!("the number {} cannot be stored exactly", excerpt(number)), NUMBER_HINT);
    }

    let (what, hint) = by_format(text)
        .or_else(|| by_message(message))
        .or_else(|| by_character(text, offset))
        .unwrap_or_else(|| fallback(message));
    error_at(text, offset, format!("this is not JSON: {what}"), hint)
}

/// Recognises a text that is empty, or in another format altogether.
fn by_format(text: &str) -> Option<Cause> {
    let text = text.trim_start();
    let is_field = |part: &str| part.split_once('=').is_some_and(|(name, _)| !name.contains(['"', '{', '[', ' ']));
    let (what, hint) = if text.is_empty() {
        ("it is empty", "send a value, such as {\"name\": \"Ann\"}")
    } else if text.starts_with("--") {
        ("it is a multipart form", "send the JSON itself as the body: with curl, --data-binary @file in place of -F")
    } else if text.starts_with('<') {
        ("it is XML or HTML", "send JSON, such as {\"name\": \"Ann\"}")
    } else if text.trim_end().split('&').all(is_field) {
        ("it is a form, such as name=Ann", "send JSON, such as {\"name\": \"Ann\"}")
    } else {
        return None;
    };
    Some((what.into(), hint))
}

/// Translates the messages of `serde_json` that have only one cause.
fn by_message(message: &str) -> Option<Cause> {
    let (what, hint) = match message {
        "trailing comma" => ("a comma follows the last value", "remove that comma"),
        "expected `:`" => ("a colon is missing after a field name", "write {\"name\": \"value\"}"),
        "control character (\\u0000-\\u001F) found while parsing a string" => (
            "a string has a line break, a tab or another control character",
            "write \\n for a line break and \\t for a tab",
        ),
        "invalid escape" => ("invalid backslash escape", "write a literal backslash as \\\\"),
        "lone leading surrogate in hex escape" | "unexpected end of hex escape" => (
            "a \\u escape is an unpaired surrogate",
            "send both halves, such as \\ud83d\\ude00, or the character itself",
        ),
        _ if message.starts_with("EOF while parsing") => {
            ("it ends too early", "send the whole text; a bracket, a brace or a quote may be missing at the end")
        }
        _ => return None,
    };
    Some((what.into(), hint))
}

/// Guesses the cause from the character at which parsing stopped, and from the word around it.
fn by_character(text: &str, offset: usize) -> Option<Cause> {
    let first = text.get(offset..)?.chars().next()?;
    let (start, word) = word(text, offset);

    let before = text.get(..start).unwrap_or_default().trim_end();
    let is_after_value = before.ends_with(|c: char| matches!(c, '"' | '}' | ']') || c.is_alphanumeric());
    let begins_value = start == offset && (matches!(first, '"' | '{' | '[') || first.is_alphanumeric());

    // An error at a number's first digit means that the number is misplaced, not malformed.
    let is_number = word.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'));
    let is_malformed_number = is_number && is_word_character(first) && (start < offset || !first.is_ascii_digit());

    let (what, hint) = match first {
        '/' | '#' => ("it has a comment", "remove comments; a field such as \"comment\" can hold the text"),
        '\'' | '`' => (
            "a string is in single quotes",
            "use double quotes; in the Windows command prompt, put the text in \"...\" and write \\\" inside",
        ),
        '\u{201C}' | '\u{201D}' | '\u{201E}' | '\u{2018}' | '\u{2019}' | '\u{AB}' | '\u{BB}' => {
            ("it has typographic quotes", "use plain double quotes: \"")
        }
        _ if matches!(word.trim_start_matches('-'), "NaN" | "nan" | "Infinity" | "inf" | "Inf") => {
            ("it has NaN or Infinity", "JSON has finite numbers only: send null or a string")
        }
        _ if matches!(word, "True" | "False" | "None" | "TRUE" | "FALSE" | "NULL" | "Null" | "nil" | "undefined") => {
            return Some((format!("it has {word}").into(), "use true, false or null"));
        }
        c if c.is_whitespace() || matches!(c, '\u{FEFF}' | '\u{200B}'..='\u{200D}' | '\u{2060}') => {
            let what = format!("it has the invisible character U+{:04X} between values", u32::from(c));
            return Some((what.into(), "remove it; JSON only allows spaces, tabs and line breaks"));
        }
        _ if is_after_value && begins_value => {
            ("a value follows another without a comma", "add a comma, or send one document per request")
        }
        _ if is_malformed_number => NUMBER_FORM,
        c if c.is_alphabetic() => ("a name or a string is not in quotes", "put it in double quotes"),
        _ => return None,
    };
    Some((what.into(), hint))
}

fn fallback(message: &str) -> Cause {
    let what = match message {
        "invalid number" => return (NUMBER_FORM.0.into(), NUMBER_FORM.1),
        "expected `,` or `}`" => "a comma or a closing } is missing",
        "expected `,` or `]`" => "a comma or a closing ] is missing",
        "key must be a string" => "a field name is not in double quotes",
        "trailing characters" => "more text follows the value",
        _ => return (message.to_owned().into(), "check it with a tool such as jq"),
    };
    (what.into(), "check it with a tool such as jq")
}

/// Returns the start and the text of the word around `offset`.
fn word(text: &str, offset: usize) -> (usize, &str) {
    let (before, after) = text.split_at_checked(offset).unwrap_or_default();
    let start = before.trim_end_matches(is_word_character).len();
    let end = text.len() - after.trim_start_matches(is_word_character).len();
    (start, text.get(start..end).unwrap_or_default())
}

fn is_word_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.' | '_')
}

/// Converts the line and column of `error` into a byte offset in `text`.
fn offset(text: &str, error: &serde_json::Error) -> usize {
    let lines = text.split_inclusive('\n').take(error.line().saturating_sub(1));
    let line_start: usize = lines.map(str::len).sum();
    text.floor_char_boundary((line_start + error.column()).saturating_sub(1))
}

fn error_at(text: &str, offset: usize, what: String, hint: &'static str) -> JsonError {
    let before = text.get(..offset).unwrap_or_default();
    let line = before.bytes().filter(|byte| *byte == b'\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    JsonError { what, hint: hint.into(), line, column }
}

fn excerpt(text: &str) -> String {
    match text.char_indices().nth(SHOWN_MAX) {
        Some((end, _)) => format!("{}...", text.get(..end).unwrap_or_default()),
        None => text.to_owned(),
    }
}
