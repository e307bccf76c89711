//! Large values, which make the servers take their paths for many frames, windows and parts.
//!
//! The edit with mark 29 writes its value into the field `large29`, in the same request as its mark. The value follows
//! from the mark and the size, and does not compress well.

use serde_json::Value;

use crate::draw::Draw;

pub(crate) const FIELD_PREFIX: &str = "large";
/// The length of an element, in a value that is an array.
const ELEMENT_BYTES: usize = 500;

/// The name of the field that holds the value of the edit with this mark.
pub(crate) fn field(mark: u32) -> String {
    format!("{FIELD_PREFIX}{mark}")
}

/// One text for an even mark, and an array of texts for an odd one.
pub(crate) fn value(mark: u32, bytes: usize) -> Value {
    let mut draw = Draw::new(mark.into(), "large value");
    let mut text = String::new();
    while text.len() < bytes {
        text.push_str(&data_encoding::BASE64URL_NOPAD.encode(&draw.bytes()));
    }
    text.truncate(bytes);

    if mark.is_multiple_of(2) {
        return text.into();
    }
    text.as_bytes().chunks(ELEMENT_BYTES).map(String::from_utf8_lossy).collect()
}
