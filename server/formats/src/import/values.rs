//! Splits JSON input into records. The start of the input decides its layout.
//!
//! In JSON Lines, a syntax error costs one line. Elsewhere it is final, since the next value's start is unknown.

use std::mem;

use knot_engine::documents::EditRefused;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::Format;
use super::entries::Container;
use super::foreign::{Database, Head};
use super::input::{Input, Problem, RECORD_BYTES_MAX, RawRecord, is_line_end};
use super::losses::Coverage;
use crate::json;
use crate::size::has_too_many_values;

/// This much of the input decides the layout, unless the first line does.
const SAMPLE_BYTES: usize = 64 << 10;

/// Reads the records of JSON input.
#[derive(Debug)]
pub(super) struct Values {
    layout: Layout,
    bytes_max: usize,
    is_in_array: bool,
    scan: Scan,
    /// Tracks whether the pages of another database's export hold all of its records.
    coverage: Coverage,
}

/// How the records are arranged in the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    Unknown,
    /// The first line is no complete value.
    NeedsSample,
    /// Each line is one record.
    Lines,
    /// Values of any number of lines, in arrays or not.
    Stream,
    /// Objects that each wrap a list of records.
    Export(Database, Part),
}

/// The part of an export that comes next: the fields before its list of records, the list, or the fields after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Head,
    List,
    Tail,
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
    pub(super) fn new(format: Format, bytes_max: usize) -> Self {
        let layout = if format == Format::JsonLines { Layout::Lines } else { Layout::Unknown };
        Self { layout, bytes_max, is_in_array: false, scan: Scan::default(), coverage: Coverage::default() }
    }

    /// Returns the next record, or `None` if no complete one has arrived.
    pub(super) fn poll(&mut self, input: &mut Input) -> Result<Option<RawRecord>, Problem> {
        loop {
            // An arm that does not return gives the next layout, or `None` if it needs more input.
            let next = match self.layout {
                Layout::Unknown => self.on_first_line(input),
                Layout::NeedsSample => input.sample(SAMPLE_BYTES).map(detect_layout),
                Layout::Lines => return Ok(self.poll_line(input)),
                Layout::Stream => return self.poll_stream(input),
                Layout::Export(database, Part::Head) => self.on_head(input, database)?,
                Layout::Export(database, Part::List) => {
                    input.skip_while(is_between_values);
                    if !input.rest().starts_with(b"]") {
                        return self.poll_exported(input);
                    }
                    input.take(1);
                    Some(Layout::Export(database, Part::Tail))
                }
                Layout::Export(database, Part::Tail) => self.on_tail(input, database)?,
            };

            let Some(next) = next else { return Ok(None) };
            self.layout = next;
            self.scan = Scan::default();
        }
    }

    /// In JSON Lines, skips to the next line, and returns its length if it is complete and short.
    pub(super) fn peek_line(&mut self, input: &mut Input) -> Option<usize> {
        if self.layout != Layout::Lines || self.scan.is_too_long || self.scan.bytes >= SAMPLE_BYTES {
            return None;
        }
        input.skip_while(|byte| byte.is_ascii_whitespace());

        let start = input.peek(SAMPLE_BYTES)?;
        let bytes = self.scan.bytes + memchr::memchr2(b'\n', b'\r', &start[self.scan.bytes..])?;
        // The caller may take the line.
        self.scan = Scan::default();
        Some(bytes)
    }

    /// The container of the latest record.
    pub(super) fn container(&self) -> Container<'static> {
        match self.layout {
            Layout::Export(database, _) => Container::Export(database),
            Layout::Unknown | Layout::NeedsSample | Layout::Lines | Layout::Stream => Container::Sequence,
        }
    }

    pub(super) fn take_warnings(&mut self) -> Vec<String> {
        Vec::from_iter(mem::take(&mut self.coverage).warning())
    }

    /// Recognises JSON Lines by their first line alone, so that a client that waits for each answer gets one.
    fn on_first_line(&mut self, input: &Input) -> Option<Layout> {
        let start = input.peek(SAMPLE_BYTES)?;
        if start.trim_ascii_start().starts_with(b"[") {
            return Some(Layout::Stream);
        }

        let Some(end) = start[self.scan.bytes..].iter().position(is_line_end) else {
            self.scan.bytes = start.len();
            return input.sample(SAMPLE_BYTES).map(|sample| export_layout(sample).unwrap_or(Layout::Lines));
        };

        let line = &start[..self.scan.bytes + end];
        let is_complete = is_well_formed(line);
        Some(if is_complete { export_layout(line).unwrap_or(Layout::Lines) } else { Layout::NeedsSample })
    }

    /// Reads the fields before a list. Several exports may follow each other, as the pages of one do.
    fn on_head(&mut self, input: &mut Input, database: Database) -> Result<Option<Layout>, Problem> {
        input.skip_while(|byte| byte.is_ascii_whitespace());
        let Some(sample) = input.sample(SAMPLE_BYTES).filter(|sample| !sample.is_empty()) else { return Ok(None) };
        let Some(head) = Head::find(sample).filter(|head| head.database == database) else {
            return Err(Problem::new("other text follows the export", "remove it").at(input.line()));
        };

        input.take(head.bytes);
        self.is_in_array = true;
        self.coverage.handle_head(&head.fields.into());
        Ok(Some(Layout::Export(database, if head.has_list { Part::List } else { Part::Tail })))
    }

    /// Reads the fields after a list, once they are complete.
    fn on_tail(&mut self, input: &mut Input, database: Database) -> Result<Option<Layout>, Problem> {
        let line = input.line();
        // The scan begins inside the export's object.
        self.scan.depth = self.scan.depth.max(1);
        if !self.scan_value(input)? {
            return Ok(None);
        }

        // A dummy first field turns a tail such as `,"more":true}` into an object.
        let text = [b"{\"\":0", input.take(self.scan.bytes)].concat();
        let fields = parse(&text).map_err(|problem| problem.at(line))?;

        // CouchDB has sent its status before it fails.
        if let Some(error) = fields.get("error") {
            let error = format!("the export ends with the error {:.100}", error.to_string());
            return Err(Problem::new(error, "export it again").at(line));
        }
        self.coverage.handle_tail(&fields);
        Ok(Some(Layout::Export(database, Part::Head)))
    }

    fn poll_exported(&mut self, input: &mut Input) -> Result<Option<RawRecord>, Problem> {
        let record = self.poll_value(input)?;
        if record.is_some() {
            self.coverage.handle_record();
        }
        Ok(record)
    }

    fn poll_line(&mut self, input: &mut Input) -> Option<RawRecord> {
        if !self.scan.is_too_long {
            input.skip_while(|byte| byte.is_ascii_whitespace());
        }

        let line = input.line();
        let rest = input.rest();
        let end = memchr::memchr2(b'\n', b'\r', &rest[self.scan.bytes..]);
        self.scan.bytes = end.map_or(rest.len(), |end| self.scan.bytes + end);

        // A line that is too long is discarded as it arrives, and reported at its end.
        self.scan.is_too_long |= self.scan.bytes > self.bytes_max;
        if self.scan.is_too_long {
            input.take(mem::take(&mut self.scan.bytes));
        }
        if end.is_none() && !input.has_ended() {
            return None;
        }

        match mem::take(&mut self.scan) {
            Scan { is_too_long: true, .. } => {
                Some(RawRecord { line, bytes: 0, value: Err(Problem::too_long(self.bytes_max)) })
            }
            Scan { bytes: 0, .. } => None,
            Scan { bytes, .. } => Some(RawRecord { line, bytes, value: parse(input.take(bytes)) }),
        }
    }

    /// Skips the brackets of top-level arrays, and returns the next value.
    fn poll_stream(&mut self, input: &mut Input) -> Result<Option<RawRecord>, Problem> {
        loop {
            input.skip_while(is_between_values);
            let bracket = if self.is_in_array { b']' } else { b'[' };
            if input.rest().first() != Some(&bracket) {
                break;
            }
            self.is_in_array = !self.is_in_array;
            input.take(1);
        }
        self.poll_value(input)
    }

    /// Continues the scan of the current value, and returns whether the value is complete.
    fn scan_value(&mut self, input: &Input) -> Result<bool, Problem> {
        let is_complete = self.scan.advance(input.rest());
        if self.scan.bytes > self.bytes_max {
            return Err(Problem::too_long(self.bytes_max).at(input.line()));
        }
        if !is_complete && input.has_ended() && (self.is_in_array || self.scan.bytes > 0) {
            let problem = Problem::new("a bracket is not closed", "check whether the input is truncated");
            return Err(problem.at(input.line()));
        }
        Ok(is_complete)
    }

    fn poll_value(&mut self, input: &mut Input) -> Result<Option<RawRecord>, Problem> {
        let line = input.line();
        if !self.scan_value(input)? {
            return Ok(None);
        }

        let bytes = mem::take(&mut self.scan).bytes;
        let text = input.take(bytes);
        match parse(text) {
            // A syntax error is final. Any other problem, such as a duplicate field, costs only this record.
            Err(problem) if !is_well_formed(text) => Err(problem.at(line)),
            value => Ok(Some(RawRecord { line, bytes, value })),
        }
    }
}

impl Scan {
    /// Returns whether the value ends within `text`.
    fn advance(&mut self, text: &[u8]) -> bool {
        while let Some(&byte) = text.get(self.bytes) {
            // A scalar has no closing bracket, so it ends before the next delimiter.
            let is_after_scalar = self.bytes > 0 && self.depth == 0 && !self.is_in_string;
            if is_after_scalar && matches!(byte, b',' | b']' | b'\n' | b'\r') {
                return true;
            }

            self.bytes += 1;
            match (byte, self.is_in_string) {
                _ if self.is_escaped => self.is_escaped = false,
                (b'\\', true) => self.is_escaped = true,
                // No valid string has a line break. Ending the value here lets the parser report that.
                (b'\n' | b'\r', true) => return true,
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

/// Detects the layout when the first line is not a complete JSON value.
fn detect_layout(sample: &[u8]) -> Layout {
    let first = serde_json::Deserializer::from_slice(sample).into_iter::<IgnoredAny>().next();
    let is_broken = first.is_some_and(|first| first.is_err_and(|error| !error.is_eof()));

    // Unless most other lines are records, a broken first value ends the import before anything is written.
    let is_lines = is_broken && are_most_lines_records(sample);
    export_layout(sample).unwrap_or(if is_lines { Layout::Lines } else { Layout::Stream })
}

/// Whether at least half of the non-empty lines are objects. The first line does not count as one.
fn are_most_lines_records(sample: &[u8]) -> bool {
    let lines = || sample.split(is_line_end).map(<[u8]>::trim_ascii).filter(|line| !line.is_empty());
    let records = lines().skip(1).filter(|line| line.starts_with(b"{") && is_well_formed(line)).count();
    2 * records >= lines().count()
}

fn is_well_formed(text: &[u8]) -> bool {
    serde_json::from_slice::<IgnoredAny>(text).is_ok()
}

fn export_layout(sample: &[u8]) -> Option<Layout> {
    Head::find(sample).map(|head| Layout::Export(head.database, Part::Head))
}

fn is_between_values(byte: u8) -> bool {
    byte.is_ascii_whitespace() || byte == b','
}

/// Whether the object that begins `text` also ends it. If the text is no valid JSON, either answer is right.
pub(super) fn is_one_value(text: &[u8]) -> bool {
    // With one closing brace, the object can end nowhere else.
    if memchr::memchr(b'}', text) == text.len().checked_sub(1) {
        return true;
    }
    let mut scan = Scan::default();
    scan.advance(text) && scan.bytes == text.len()
}

pub(super) fn parse(text: &[u8]) -> Result<Value, Problem> {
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
