//! Parses the `Idempotency-Key` header, which makes the retries of a write count once.
//!
//! The engine stores a hash of the key in the write's change, so every server that holds that change recognises a
//! retry. Without the header, a retry is another request, and an increment then counts twice.

use axum::http::HeaderMap;
use knot_engine::documents::IdempotencyKey;

use super::error::RequestError;

pub(super) const HEADER: &str = "Idempotency-Key";
pub(super) const KEY_BYTES_MAX: usize = 255;

const INVALID: RequestError = RequestError::BadHeader {
    name: HEADER,
    why: "send one key of 1 to 255 visible ASCII characters, such as a UUID, optionally in double quotes",
};

/// Parses the header, if the request has it.
pub(super) fn key(headers: &HeaderMap) -> Result<Option<IdempotencyKey>, RequestError> {
    let mut values = headers.get_all(HEADER).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(INVALID);
    }
    parse(value.as_bytes()).map(Some)
}

/// The key may be bare, or a quoted string as in the IETF draft. Both forms name the same key.
pub(super) fn parse(value: &[u8]) -> Result<IdempotencyKey, RequestError> {
    let key = unquoted(value).ok_or(INVALID)?;
    let is_valid = (1..=KEY_BYTES_MAX).contains(&key.len()) && key.iter().all(u8::is_ascii_graphic);
    if is_valid { Ok(IdempotencyKey::new(&key)) } else { Err(INVALID) }
}

/// Undoes the quoting of RFC 8941, in which only `"` and `\` are escaped.
fn unquoted(value: &[u8]) -> Option<Vec<u8>> {
    let Some(quoted) = value.strip_prefix(b"\"") else { return Some(value.to_vec()) };
    let mut bytes = quoted.strip_suffix(b"\"")?.iter().copied();

    let mut key = Vec::new();
    while let Some(byte) = bytes.next() {
        key.push(match byte {
            b'\\' => bytes.next().filter(|escaped| matches!(escaped, b'"' | b'\\'))?,
            b'"' => return None,
            _ => byte,
        });
    }
    Some(key)
}
