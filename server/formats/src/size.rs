//! The limits of requests and documents, which both clients and the server check before the engine sees a value.

use std::time::Duration;

use knot_engine::documents::{CHANGE_BYTES_MAX, DOCUMENT_BYTES_MAX, EditRefused, JSON_DEPTH_MAX, JSON_NODES_MAX};
use serde_json::Value;

/// Maximum request body size.
pub const BODY_BYTES_MAX: usize = 1 << 20;
/// Deadline for receiving a body.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Documents per request of a restore.
pub const RESTORES_MAX: usize = 1_000;
/// Maximum JSON text of one document in a restore or an import. An escape such as `\u0001` takes six bytes for one.
pub const DOCUMENT_TEXT_BYTES_MAX: usize = 6 * DOCUMENT_BYTES_MAX + (4 << 20);
/// What a change spends on a field or element besides its content, at most.
const NODE_BYTES: usize = 64;
/// What [`DOCUMENT_BYTES_MAX`] counts for a scalar other than a string.
const SCALAR_BYTES: usize = 8;

/// Checks that a restore or an import can write this value.
///
/// # Errors
/// If it is no object or exceeds a limit of documents, or if one string exceeds a change.
pub fn check_document(value: &Value) -> Result<(), EditRefused> {
    let size = Size::of(value);
    match value {
        Value::Object(_) if size.depth > JSON_DEPTH_MAX => Err(EditRefused::TooDeep),
        Value::Object(_) if size.nodes > JSON_NODES_MAX => Err(EditRefused::TooManyNodes),
        Value::Object(_) if size.bytes > DOCUMENT_BYTES_MAX => Err(EditRefused::DocumentTooLarge),
        Value::Object(_) if size.indivisible_bytes > CHANGE_BYTES_MAX => Err(EditRefused::TooLarge),
        Value::Object(_) => Ok(()),
        Value::Array(_) => Err(EditRefused::NotAnObject("an array")),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Err(EditRefused::NotAnObject("a scalar")),
    }
}

/// Whether a JSON text clearly has more values than a document may. Call it before parsing, which turns the two bytes
/// of each `0,` into 32 bytes of memory.
pub fn has_too_many_values(text: &[u8]) -> bool {
    /// The allowance for the fields that name the document.
    const ENVELOPE_VALUES: usize = 64;
    let Ok(text) = knot_node::text::decode(text) else { return false };

    let mut rest = text.as_bytes();
    let mut values = 0;
    while let Some((byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b',' | b'[' | b'{' => values += 1,
            b'"' => rest = skip_string(rest),
            _ => {}
        }
    }

    // An empty object or array counts twice.
    values > 2 * JSON_NODES_MAX + ENVELOPE_VALUES
}

/// Takes the text after an opening quote, and returns the text after the closing one. If the string is not closed, only
/// the part up to its last escape is skipped.
fn skip_string(mut rest: &[u8]) -> &[u8] {
    while let Some(at) = memchr::memchr2(b'"', b'\\', rest) {
        if rest[at] == b'"' {
            return &rest[at + 1..];
        }
        rest = rest.get(at + 2..).unwrap_or_default();
    }
    rest
}

/// What a value counts against the limits of documents and changes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Size {
    bytes: usize,
    nodes: usize,
    depth: usize,
    /// The largest scalar, with the name of its field. A large document is written in several changes, but this part
    /// must fit into one.
    indivisible_bytes: usize,
}

impl Size {
    /// Measures a value.
    pub fn of(value: &Value) -> Self {
        let scalar = |bytes| Self { bytes, indivisible_bytes: bytes, ..Self::default() };
        let empty = Self { depth: 1, ..Self::default() };
        match value {
            Value::Null | Value::Bool(_) | Value::Number(_) => scalar(SCALAR_BYTES),
            Value::String(text) => scalar(text.len()),
            Value::Array(elements) => elements.iter().fold(empty, |size, element| size.with_child("", element)),
            Value::Object(fields) => fields.iter().fold(empty, |size, (name, field)| size.with_child(name, field)),
        }
    }

    /// The number of fields and elements.
    pub const fn nodes(self) -> usize {
        self.nodes
    }

    /// The size of this object or array with one more field or element. An element has an empty `name`.
    fn with_child(self, name: &str, child: &Value) -> Self {
        let child = Self::of(child);
        let is_scalar = child.depth == 0;
        let named_bytes = name.len() + if is_scalar { child.bytes } else { 0 };
        Self {
            bytes: self.bytes + name.len() + child.bytes,
            nodes: self.nodes + 1 + child.nodes,
            depth: self.depth.max(child.depth + 1),
            indivisible_bytes: self.indivisible_bytes.max(child.indivisible_bytes).max(named_bytes),
        }
    }

    /// The most that a change spends on the value.
    pub fn change_bytes(self) -> usize {
        self.bytes + (self.nodes + 1) * NODE_BYTES
    }

    /// Whether neither its bytes nor its values exceed the other's.
    pub fn is_within(self, other: Self) -> bool {
        self.bytes <= other.bytes && self.nodes <= other.nodes
    }
}
