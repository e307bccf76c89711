//! Unparsed input. Converts UTF-16 to UTF-8. A line ends with LF, CR LF or CR.

use std::borrow::Cow;
use std::mem;

use encoding_rs::{Decoder, DecoderResult, UTF_8};
use knot_node::text;
use serde::Serialize;
use serde_json::Value;

/// Room for the largest change with its key and escapes.
pub(super) const RECORD_BYTES_MAX: usize = 2 << 20;
const BYTE_ORDER_MARK_BYTES_MAX: usize = 3;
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

/// A record whose key is not known yet.
pub(super) struct RawRecord {
    pub(super) line: u64,
    pub(super) bytes: usize,
    pub(super) value: Result<Value, Problem>,
}

#[derive(Debug)]
enum Decoding {
    /// UTF-8 or a code page. The reader of each format checks the bytes.
    Bytes,
    Utf16(Decoder),
    /// The input is broken UTF-16. All that follows the error is ignored.
    Invalid,
}

/// The text that has arrived. A reader looks at the [`rest`](Self::rest), and then [takes](Self::take) what it has
/// parsed.
#[derive(Debug, Default)]
pub(super) struct Input {
    decoding: Option<Decoding>,
    /// The first bytes, until they suffice to detect the encoding.
    start: Vec<u8>,
    text: Vec<u8>,
    /// How much of `text` is parsed. The next `push` removes that part.
    taken_bytes: usize,
    taken_lines: u64,
    /// Whether the last byte taken is a CR.
    follows_return: bool,
    has_ended: bool,
}

impl Input {
    /// Appends a chunk. `None` ends the input.
    pub(super) fn push(&mut self, bytes: Option<&[u8]>) {
        self.discard_taken();

        let is_last = bytes.is_none();
        if let (Some(Decoding::Bytes), Some(bytes)) = (&self.decoding, bytes) {
            return self.text.extend_from_slice(bytes);
        }

        let mut raw = mem::take(&mut self.start);
        raw.extend_from_slice(bytes.unwrap_or_default());
        if self.decoding.is_none() && (raw.len() >= BYTE_ORDER_MARK_BYTES_MAX || is_last) {
            self.detect_encoding(&mut raw);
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

        // The text before an encoding error must not pass for a complete input.
        self.has_ended = is_last && self.check_encoding().is_ok();
    }

    pub(super) fn check_encoding(&self) -> Result<(), Problem> {
        if matches!(self.decoding, Some(Decoding::Invalid)) {
            let line = self.line() + line_ends(self.rest(), self.follows_return);
            return Err(Problem::new("the text is not valid UTF-16", "save it as UTF-8").at(line));
        }
        Ok(())
    }

    pub(super) fn rest(&self) -> &[u8] {
        &self.text[self.taken_bytes..]
    }

    /// The number of the line on which the rest begins, from 1.
    pub(super) fn line(&self) -> u64 {
        self.taken_lines + 1
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Up to `bytes` of the rest, or `None` if the rest is empty.
    pub(super) fn peek(&self, bytes: usize) -> Option<&[u8]> {
        self.rest().chunks(bytes).next()
    }

    /// Enough of the next line to detect the format, or `None` until that has arrived.
    pub(super) fn first_line(&self) -> Option<&[u8]> {
        let start = self.peek(FIRST_LINE_BYTES)?;
        let line = start.split(is_line_end).next()?;
        let is_complete = self.has_ended || line.len() < start.len();
        if is_complete || line.len() == FIRST_LINE_BYTES { Some(line.trim_ascii()) } else { None }
    }

    /// The next `bytes`, or all if the input ends before. `None` until they have arrived.
    pub(super) fn sample(&self, bytes: usize) -> Option<&[u8]> {
        let rest = self.rest();
        if rest.len() > bytes {
            Some(&rest[..bytes])
        } else if self.has_ended {
            Some(rest)
        } else {
            None
        }
    }

    /// Consumes and returns the next `bytes`, which must have arrived.
    pub(super) fn take(&mut self, bytes: usize) -> &[u8] {
        let taken = &self.text[self.taken_bytes..][..bytes];
        self.taken_bytes += bytes;
        self.taken_lines += line_ends(taken, self.follows_return);
        if let Some(last) = taken.last() {
            self.follows_return = *last == b'\r';
        }
        taken
    }

    /// Like [`Input::take`] for some bytes without a line end.
    pub(super) fn take_line(&mut self, bytes: usize) -> &[u8] {
        self.taken_bytes += bytes;
        self.follows_return &= bytes == 0;
        &self.text[self.taken_bytes - bytes..self.taken_bytes]
    }

    pub(super) fn skip_while(&mut self, is_skipped: impl Fn(u8) -> bool) {
        self.take(self.rest().iter().take_while(|byte| is_skipped(**byte)).count());
    }

    fn discard_taken(&mut self) {
        self.text.drain(..mem::take(&mut self.taken_bytes));
        if self.text.len() <= RECORD_BYTES_MAX {
            // This frees the room of a large record.
            self.text.shrink_to(2 * RECORD_BYTES_MAX);
        }
    }

    /// Chooses the decoding from the first bytes, and removes their byte order mark.
    fn detect_encoding(&mut self, start: &mut Vec<u8>) {
        let (encoding, mark_bytes) = text::detect(start);
        let decoding = if encoding == UTF_8 {
            Decoding::Bytes
        } else {
            Decoding::Utf16(encoding.new_decoder_without_bom_handling())
        };
        self.decoding = Some(decoding);
        start.drain(..mark_bytes);
    }
}

pub(super) fn is_line_end(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// Counts the line ends in `text`, with CR LF as one. `follows_return` tells whether a CR precedes the text.
pub(super) fn line_ends(text: &[u8], follows_return: bool) -> u64 {
    let mut count = 0;
    for at in memchr::memchr2_iter(b'\n', b'\r', text) {
        let is_after_return = if at == 0 { follows_return } else { text[at - 1] == b'\r' };
        if text[at] == b'\r' || !is_after_return {
            count += 1;
        }
    }
    count
}
