//! Splits CSV into cells (RFC 4180), and ignores spaces around them. A quoted cell keeps its line ends.

use std::mem;

use encoding_rs::WINDOWS_1252;

pub(super) const COLUMNS_MAX: usize = 16_384;
/// More consecutive non-ASCII bytes indicate another script.
const WESTERN_RUN_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Row {
    pub(super) cells: Vec<String>,
    /// Includes the line end.
    pub(super) bytes: usize,
    pub(super) charset: Charset,
    pub(super) has_bad_quotes: bool,
}

impl Row {
    pub(super) fn filled_cells(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.is_empty()).count()
    }

    /// Excludes empty cells at the end.
    pub(super) fn width(&self) -> usize {
        self.cells.iter().rposition(|cell| !cell.is_empty()).map_or(0, |last| last + 1)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Charset {
    #[default]
    Ascii,
    Utf8,
    Windows1252,
    Unknown,
}

impl Charset {
    pub(super) fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Ascii, only) | (only, Self::Ascii) => only,
            _ if self == other => self,
            _ => Self::Unknown,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    BeforeCell,
    Bare,
    Quoted,
    AfterQuote,
    AfterCell,
}

#[derive(Debug)]
pub(super) struct Rows {
    separator: u8,
    state: State,
    cell: Vec<u8>,
    row: Row,
}

impl Rows {
    pub(super) fn new(separator: u8) -> Self {
        Self { separator, state: State::BeforeCell, cell: Vec::new(), row: Row::default() }
    }

    /// `text` begins with the current row. Continues where the last call stopped.
    pub(super) fn poll(&mut self, text: &[u8], has_ended: bool) -> Option<Row> {
        while let Some(&byte) = text.get(self.row.bytes) {
            let next = text.get(self.row.bytes + 1);
            // An LF may follow.
            if byte == b'\r' && next.is_none() && !has_ended {
                return None;
            }
            self.row.bytes += 1;
            match (self.state, byte) {
                (State::Quoted, b'"') => self.state = State::AfterQuote,
                (State::Quoted, _) | (State::AfterQuote, b'"') => self.push(byte, State::Quoted),
                (_, b'\n' | b'\r') => {
                    self.row.bytes += usize::from(byte == b'\r' && next == Some(&b'\n'));
                    return Some(self.end_row());
                }
                _ if byte == self.separator => self.end_cell(),
                (State::BeforeCell, b' ' | b'\t') => {}
                (State::BeforeCell, b'"') => self.state = State::Quoted,
                (State::BeforeCell | State::Bare, _) => self.push(byte, State::Bare),
                (State::AfterQuote | State::AfterCell, _) => {
                    self.row.has_bad_quotes |= !byte.is_ascii_whitespace();
                    self.state = State::AfterCell;
                }
            }
        }
        (has_ended && self.row.bytes > 0).then(|| self.end_row())
    }

    fn push(&mut self, byte: u8, state: State) {
        self.cell.push(byte);
        self.state = state;
    }

    fn end_cell(&mut self) {
        let (text, charset) = decode(if self.state == State::Bare { self.cell.trim_ascii_end() } else { &self.cell });
        if self.row.cells.len() <= COLUMNS_MAX {
            self.row.cells.push(text);
        }
        self.row.charset = self.row.charset.and(charset);
        self.row.has_bad_quotes |= self.state == State::Quoted;
        self.state = State::BeforeCell;
        self.cell.clear();
    }

    fn end_row(&mut self) -> Row {
        self.end_cell();
        mem::take(&mut self.row)
    }
}

fn decode(bytes: &[u8]) -> (String, Charset) {
    if let Ok(text) = str::from_utf8(bytes) {
        return (text.to_owned(), if text.is_ascii() { Charset::Ascii } else { Charset::Utf8 });
    }
    let (text, _) = WINDOWS_1252.decode_without_bom_handling(bytes);
    let is_western = bytes.split(u8::is_ascii).all(|run| run.len() <= WESTERN_RUN_MAX);
    (text.into_owned(), if is_western { Charset::Windows1252 } else { Charset::Unknown })
}
