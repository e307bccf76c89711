//! Decodes UTF-8 and UTF-16 input.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// The first invalid byte. Line and column count from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "line {line} has the byte 0x{byte:02X}, which is not UTF-8: the text is in a code page such as Windows-1252; save it as UTF-8"
)]
pub struct NotText {
    /// The number of the line. Line feeds separate the lines.
    pub line: usize,
    /// The position within the line, in characters rather than bytes.
    pub column: usize,
    /// The first byte of the sequence that is not UTF-8.
    pub byte: u8,
}

/// Decodes `bytes`, and strips a byte order mark. It detects unmarked UTF-16 by assuming an ASCII first character.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (encoding, mark_bytes) = detect(bytes);
    if let Some(text) = encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark_bytes..]) {
        return Ok(text);
    }

    // Invalid UTF-16 is read again as UTF-8, from the first byte.
    let bytes = if encoding == UTF_8 { &bytes[mark_bytes..] } else { bytes };
    std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|error| locate_invalid_byte(bytes, error.valid_up_to()))
}

fn locate_invalid_byte(bytes: &[u8], offset: usize) -> NotText {
    let (valid, rest) = bytes.split_at(offset);
    let line = 1 + valid.iter().filter(|byte| **byte == b'\n').count();

    let start_of_line = valid.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    let column = 1 + String::from_utf8_lossy(start_of_line).chars().count();
    NotText { line, column, byte: rest.first().copied().unwrap_or_default() }
}

/// The encoding that the first three bytes indicate, and the length of its byte order mark.
#[doc(hidden)]
#[must_use]
pub fn detect(start: &[u8]) -> (&'static Encoding, usize) {
    match start {
        [1..0x80, 0, ..] => (UTF_16LE, 0),
        [0, 1..0x80, ..] => (UTF_16BE, 0),
        _ => Encoding::for_bom(start).unwrap_or((UTF_8, 0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_text_is_read_however_it_was_saved() {
        let text = "{\"name\": \"Zoë\"}\r\n";
        let marked: Vec<u8> = [&b"\xEF\xBB\xBF"[..], text.as_bytes()].concat();
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), &marked, &little, &big] {
            assert_eq!(decode(bytes).unwrap(), text);
        }
        assert_eq!(decode(&[&[0xFF, 0xFE], &little[..]].concat()).unwrap(), text);
        assert_eq!(decode(&[&[0xFE, 0xFF], &big[..]].concat()).unwrap(), text);
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn a_code_page_is_named_with_the_line() {
        let error = decode(b"{\n  \"name\": \"Zo\xEB\"\n}").unwrap_err();
        assert_eq!(error, NotText { line: 2, column: 14, byte: 0xEB });
        assert!(error.to_string().contains("save it as UTF-8"));
    }
}
