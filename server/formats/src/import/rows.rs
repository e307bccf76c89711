//! Splits CSV into cells (RFC 4180), and ignores spaces around them. A quoted cell keeps its line ends.

use std::mem;

use encoding_rs::WINDOWS_1252;

pub(super) const COLUMNS_MAX: usize = 16_384;
/// The most consecutive non-ASCII bytes that text in Windows-1252 has. More indicate another script.
const WESTERN_RUN_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Row {
    pub(super) cells: Vec<String>,
    /// The row's length in the input, including its line end.
    pub(super) bytes: usize,
    pub(super) charset: Charset,
    pub(super) has_bad_quotes: bool,
}

impl Row {
    pub(super) fn filled_cells(&self) -> usize {
        self.cells.iter().filter(|cell| !cell.is_empty()).count()
    }

    /// The number of cells, without the empty ones at the end.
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
    /// The encoding of a text that has parts in `self` and in `other`.
    pub(super) fn combine(self, other: Self) -> Self {
        match (self, other) {
            (Self::Ascii, only) | (only, Self::Ascii) => only,
            _ if self == other => self,
            _ => Self::Unknown,
        }
    }
}

/// Where the reader is within a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CellState {
    BeforeCell,
    /// The cell has begun without a quote.
    Bare,
    Quoted,
    /// The last byte was a quote. It closes the cell, unless a second quote follows.
    AfterQuote,
    /// The quoted cell is closed, and only spaces should precede the separator.
    AfterCell,
}

/// Reads rows from text that arrives in parts. It holds the unfinished cell and row.
#[derive(Debug)]
pub(super) struct Rows {
    separator: u8,
    state: CellState,
    cell: Vec<u8>,
    row: Row,
}

impl Rows {
    pub(super) fn new(separator: u8) -> Self {
        Self { separator, state: CellState::BeforeCell, cell: Vec::new(), row: Row::default() }
    }

    /// Returns the row with which `text` begins, once it is complete. Continues where the last call stopped.
    pub(super) fn poll(&mut self, text: &[u8], has_ended: bool) -> Option<Row> {
        while let Some(&byte) = text.get(self.row.bytes) {
            let next = text.get(self.row.bytes + 1);
            // An LF may follow.
            if byte == b'\r' && next.is_none() && !has_ended {
                return None;
            }

            self.row.bytes += 1;
            match (self.state, byte) {
                (CellState::Quoted, b'"') => self.state = CellState::AfterQuote,
                (CellState::Quoted, _) | (CellState::AfterQuote, b'"') => self.push(byte, CellState::Quoted),
                (_, b'\n' | b'\r') => {
                    self.row.bytes += usize::from(byte == b'\r' && next == Some(&b'\n'));
                    return Some(self.end_row());
                }
                _ if byte == self.separator => self.end_cell(),
                (CellState::BeforeCell, b' ' | b'\t') => {}
                (CellState::BeforeCell, b'"') => self.state = CellState::Quoted,
                (CellState::BeforeCell | CellState::Bare, _) => self.push(byte, CellState::Bare),
                (CellState::AfterQuote | CellState::AfterCell, _) => {
                    self.row.has_bad_quotes |= !byte.is_ascii_whitespace();
                    self.state = CellState::AfterCell;
                }
            }
        }

        // The last row needs no line end.
        if has_ended && self.row.bytes > 0 { Some(self.end_row()) } else { None }
    }

    fn push(&mut self, byte: u8, state: CellState) {
        self.cell.push(byte);
        self.state = state;
    }

    fn end_cell(&mut self) {
        let bytes = if self.state == CellState::Bare { self.cell.trim_ascii_end() } else { self.cell.as_slice() };
        let (text, charset) = decode(bytes);
        // One cell beyond the limit is enough for the row to be refused, so further cells need no memory.
        if self.row.cells.len() <= COLUMNS_MAX {
            self.row.cells.push(text);
        }
        self.row.charset = self.row.charset.combine(charset);
        self.row.has_bad_quotes |= self.state == CellState::Quoted;

        self.state = CellState::BeforeCell;
        self.cell.clear();
    }

    fn end_row(&mut self) -> Row {
        self.end_cell();
        mem::take(&mut self.row)
    }
}

/// Decodes a cell as UTF-8, or else as Windows-1252.
fn decode(bytes: &[u8]) -> (String, Charset) {
    if let Ok(text) = str::from_utf8(bytes) {
        return (text.to_owned(), if text.is_ascii() { Charset::Ascii } else { Charset::Utf8 });
    }

    let (text, _) = WINDOWS_1252.decode_without_bom_handling(bytes);
    let is_western = bytes.split(u8::is_ascii).all(|run| run.len() <= WESTERN_RUN_MAX);
    (text.into_owned(), if is_western { Charset::Windows1252 } else { Charset::Unknown })
}
