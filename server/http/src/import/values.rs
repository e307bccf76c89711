//! Splits JSON input into values.
//!
//! In JSON Lines, a syntax error costs one line. Elsewhere it is final, since the next value's start is unknown.

use std::mem;

use knot_engine::documents::EditRefused;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::input::{Input, Item, Problem, RECORD_BYTES_MAX};
use crate::api::large::has_too_many_values;
use crate::json;

#[derive(Debug, Default)]
pub(super) struct Values {
    spans_lines: bool,
    bytes_max: usize,
    is_in_array: bool,
    scan: Scan,
}

/// Progress within one value, so that no byte is scanned twice.
#[derive(Debug, Default)]
struct Scan {
    bytes: usize,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    is_too_long: bool,
}

impl Values {
    pub(super) fn new(spans_lines: bool, bytes_max: usize) -> Self {
        Self { spans_lines, bytes_max, ..Self::default() }
    }

    pub(super) fn poll(&mut self, input: &mut Input) -> Result<Option<Item>, Problem> {
        if self.spans_lines { self.poll_value(input) } else { Ok(self.poll_line(input)) }
    }

    fn poll_line(&mut self, input: &mut Input) -> Option<Item> {
        if !self.scan.is_too_long {
            input.skip_while(|byte| byte.is_ascii_whitespace());
        }
        let (line, rest) = (input.line(), input.rest());
        let end = memchr::memchr(b'\n', &rest[self.scan.bytes..]);
        self.scan.bytes = end.map_or(rest.len(), |end| self.scan.bytes + end);
        self.scan.is_too_long |= self.scan.bytes > self.bytes_max;
        if self.scan.is_too_long {
            input.take(mem::take(&mut self.scan.bytes));
        }
        if end.is_none() && !input.has_ended() {
            return None;
        }
        match mem::take(&mut self.scan) {
            Scan { is_too_long: true, .. } => {
                Some(Item { line, bytes: 0, value: Err(Problem::too_long(self.bytes_max)) })
            }
            Scan { bytes: 0, .. } => None,
            Scan { bytes, .. } => Some(Item { line, bytes, value: parse(input.take(bytes)) }),
        }
    }

    fn poll_value(&mut self, input: &mut Input) -> Result<Option<Item>, Problem> {
        loop {
            input.skip_while(|byte| byte.is_ascii_whitespace() || byte == b',');
            if input.rest().first() != Some(if self.is_in_array { &b']' } else { &b'[' }) {
                break;
            }
            self.is_in_array = !self.is_in_array;
            input.take(1);
        }
        let line = input.line();
        let is_complete = self.scan.advance(input.rest());
        if self.scan.bytes > self.bytes_max {
            return Err(Problem::too_long(self.bytes_max).at(line));
        }
        if !is_complete {
            if input.has_ended() && (self.is_in_array || self.scan.bytes > 0) {
                return Err(Problem::new("a bracket is not closed", "check whether the input is truncated").at(line));
            }
            return Ok(None);
        }
        let bytes = mem::take(&mut self.scan).bytes;
        let text = input.take(bytes);
        match parse(text) {
            Err(problem) if serde_json::from_slice::<IgnoredAny>(text).is_err() => Err(problem.at(line)),
            value => Ok(Some(Item { line, bytes, value })),
        }
    }
}

impl Scan {
    /// Returns whether the value ends within `text`.
    fn advance(&mut self, text: &[u8]) -> bool {
        while let Some(&byte) = text.get(self.bytes) {
            if self.bytes > 0 && self.depth == 0 && !self.is_in_string && matches!(byte, b',' | b']' | b'\n') {
                return true;
            }
            self.bytes += 1;
            match (byte, self.is_in_string) {
                _ if mem::take(&mut self.is_escaped) => {}
                (b'\\', true) => self.is_escaped = true,
                (b'\n', true) => return true,
                (b'"', _) => self.is_in_string = !self.is_in_string,
                (b'{' | b'[', false) => self.depth += 1,
                (b'}' | b']', false) if self.depth <= 1 => return true,
                (b'}' | b']', false) => self.depth -= 1,
                _ => {}
            }
        }
        false
    }
}

fn parse(text: &[u8]) -> Result<Value, Problem> {
    if text.len() > RECORD_BYTES_MAX && has_too_many_values(text) {
        return Err(Problem::new(
            EditRefused::TooManyNodes.to_string(),
            "split the document, or write one record per line",
        ));
    }
    json::read(text).map_err(|json::JsonError { what, hint, line, column }| {
        let line = if line > 1 { format!("line {line}, ") } else { String::new() };
        Problem { error: format!("{what} ({line}column {column} of the record)").into(), hint }
    })
}
