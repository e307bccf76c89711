//! Unparsed input. Converts UTF-16 to UTF-8. A line ends with LF, CR LF or CR.

use std::borrow::Cow;
use std::mem;

use encoding_rs::{Decoder, DecoderResult, UTF_8};
use knot_node::text;
use serde::Serialize;
use serde_json::Value;

/// Room for the largest change with its key and escapes.
pub(super) const RECORD_BYTES_MAX: usize = 2 << 20;
const FIRST_LINE_BYTES: usize = 64;

/// Why a record, or the whole input, cannot be imported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{error}; {hint}")]
pub struct Problem {
    /// What is wrong with the input.
    pub error: Cow<'static, str>,
    /// What the user can do about it.
    pub hint: Cow<'static, str>,
}

impl Problem {
    pub(super) fn new(error: impl Into<Cow<'static, str>>, hint: &'static str) -> Self {
        Self { error: error.into(), hint: hint.into() }
    }

    pub(super) fn no_key(error: String) -> Self {
        Self::new(error, "name the key with --key (?key=), or use --generate-keys (?generate_keys=true)")
    }

    pub(super) fn too_long(bytes_max: usize) -> Self {
        Self::new(format!("the record exceeds {bytes_max} bytes"), "split it, or close its quotes and brackets")
    }

    pub(super) fn at(self, line: u64) -> Self {
        Self { error: format!("line {line}: {}", self.error).into(), ..self }
    }
}

pub(super) struct Item {
    pub(super) line: u64,
    pub(super) bytes: usize,
    pub(super) value: Result<Value, Problem>,
}

#[derive(Debug)]
enum Decoding {
    /// UTF-8 or a code page. The reader of each format checks the bytes.
    Bytes,
    Utf16(Decoder),
    Invalid,
}

#[derive(Debug, Default)]
pub(super) struct Input {
    decoding: Option<Decoding>,
    /// The first bytes, until they suffice to detect the encoding.
    start: Vec<u8>,
    text: Vec<u8>,
    taken_bytes: usize,
    taken_lines: u64,
    /// Whether the last byte taken is a CR.
    follows_return: bool,
    has_ended: bool,
}

impl Input {
    pub(super) fn push(&mut self, bytes: Option<&[u8]>) {
        self.text.drain(..mem::take(&mut self.taken_bytes));
        if self.text.len() <= RECORD_BYTES_MAX {
            // Frees the room of a large record.
            self.text.shrink_to(2 * RECORD_BYTES_MAX);
        }
        let (mut raw, is_last) = (mem::take(&mut self.start), bytes.is_none());
        raw.extend_from_slice(bytes.unwrap_or_default());
        if self.decoding.is_none() && (raw.len() >= 3 || is_last) {
            let (encoding, mark_bytes) = text::detect(&raw);
            let decoder = (encoding != UTF_8).then(|| encoding.new_decoder_without_bom_handling());
            self.decoding = Some(decoder.map_or(Decoding::Bytes, Decoding::Utf16));
            raw.drain(..mark_bytes);
        }
        match &mut self.decoding {
            None => self.start = raw,
            Some(Decoding::Bytes) => self.text.extend_from_slice(&raw),
            Some(Decoding::Utf16(decoder)) => {
                let room = decoder.max_utf8_buffer_length_without_replacement(raw.len());
                let mut text = String::with_capacity(room.unwrap_or_default());
                let (result, _) = decoder.decode_to_string_without_replacement(&raw, &mut text, is_last);
                self.text.extend_from_slice(text.as_bytes());
                if result != DecoderResult::InputEmpty {
                    self.decoding = Some(Decoding::Invalid);
                } else if is_last {
                    // A decoder panics if it is used after its last input.
                    *decoder = decoder.encoding().new_decoder_without_bom_handling();
                }
            }
            Some(Decoding::Invalid) => {}
        }
        self.has_ended = is_last && self.check().is_ok();
    }

    pub(super) fn check(&self) -> Result<(), Problem> {
        if matches!(self.decoding, Some(Decoding::Invalid)) {
            let line = self.line() + line_ends(self.rest(), self.follows_return);
            return Err(Problem::new("the text is not valid UTF-16", "save it as UTF-8").at(line));
        }
        Ok(())
    }

    pub(super) fn rest(&self) -> &[u8] {
        &self.text[self.taken_bytes..]
    }

    pub(super) fn line(&self) -> u64 {
        self.taken_lines + 1
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Enough of the line to detect the format.
    pub(super) fn first_line(&self) -> Option<&[u8]> {
        let start = self.rest().chunks(FIRST_LINE_BYTES).next()?;
        let line = start.split(is_line_end).next()?;
        (self.has_ended || line.len() < start.len() || line.len() == FIRST_LINE_BYTES).then(|| line.trim_ascii())
    }

    /// The next `bytes`, or all if the input ends before. `None` until they have arrived.
    pub(super) fn sample(&self, bytes: usize) -> Option<&[u8]> {
        if self.rest().len() > bytes { self.rest().get(..bytes) } else { self.has_ended.then(|| self.rest()) }
    }

    pub(super) fn take(&mut self, bytes: usize) -> &[u8] {
        let taken = &self.text[self.taken_bytes..][..bytes];
        self.taken_bytes += bytes;
        self.taken_lines += line_ends(taken, self.follows_return);
        self.follows_return = taken.last().map_or(self.follows_return, |byte| *byte == b'\r');
        taken
    }

    pub(super) fn skip_while(&mut self, is_skipped: impl Fn(u8) -> bool) {
        self.take(self.rest().iter().take_while(|byte| is_skipped(**byte)).count());
    }
}

pub(super) fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

pub(super) fn line_ends(text: &[u8], follows_return: bool) -> u64 {
    let is_after_return = |at: usize| at.checked_sub(1).map_or(follows_return, |before| text[before] == b'\r');
    memchr::memchr2_iter(b'\n', b'\r', text).filter(|at| text[*at] == b'\r' || !is_after_return(*at)).count() as u64
}
