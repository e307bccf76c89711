//! Reads documents from JSON Lines, a JSON array, CSV or the export of another database, for the API and the CLI.
//!
//! The result does not depend on how the input is divided into chunks.
//!
//! A *record* is one row or JSON value of the input, and an *entry* is the write that it asks for. The input passes
//! through three stages:
//!
//! | Module | Job |
//! |---|---|
//! | `input` | buffers the chunks, decodes UTF-16 and counts lines |
//! | `values` or `csv` | splits the text into records |
//! | `entries` | finds the key and the document of each record |
//!
//! A caller that needs no [`Value`] can take the lines of an export from `envelope`, which parses nothing.

mod column;
mod csv;
mod entries;
mod envelope;
mod foreign;
mod input;
mod keys;
mod losses;
mod mongo;
mod rows;
mod values;

use std::io::{self, BufRead};
use std::mem;

use knot_engine::documents::Scope;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::column::Decimal;
use self::csv::Csv;
use self::entries::{Container, Entries};
#[doc(hidden)]
pub use self::envelope::Envelope;
pub use self::input::Problem;
use self::input::{Input, RECORD_BYTES_MAX, RawRecord};
use self::values::Values;
use crate::size::DOCUMENT_TEXT_BYTES_MAX;

/// The syntax of an import's input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// An array, JSON Lines, or indented objects.
    Json,
    /// One JSON value on each line.
    JsonLines,
    /// A header row, then one row for each document.
    Csv,
}

/// How to read an import. The default detects the format and the key field.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The syntax of the input. It is detected if absent.
    pub format: Option<Format>,
    /// Where a record has its key: a field, a JSON Pointer, or a path such as `owner.email`.
    pub key: Option<String>,
    /// Generate a key for each record. Takes precedence over `key`.
    pub generate_keys: bool,
    /// CSV columns that stay text; `*` is all.
    pub text: Vec<String>,
    /// The decimal separator of CSV numbers. Detected if absent.
    pub decimal: Option<Decimal>,
    /// Accept an export of several collections.
    pub allows_several_collections: bool,
}

/// One record of the input, valid or not.
#[derive(Debug, PartialEq)]
pub struct Record {
    /// Where the record begins, from 1.
    pub line: u64,
    /// The record's size in the input.
    pub bytes: usize,
    /// The write that it asks for, or why it cannot be imported.
    pub entry: Result<Entry, Problem>,
}

/// A write of one document.
#[derive(Debug, PartialEq)]
pub struct Entry {
    /// The collection that an exported document came from.
    pub source: Option<(Scope, String)>,
    /// The key of the document to write.
    pub key: String,
    /// The document to write. `None` deletes it.
    pub value: Option<Value>,
}

/// Records by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Records that created a document.
    pub created: u64,
    /// Records that changed an existing document.
    pub changed: u64,
    /// Records that left their document as it was.
    pub unchanged: u64,
    /// Records that deleted a document.
    pub deleted: u64,
    /// Records that were invalid, or whose write was refused.
    pub failed: u64,
    /// Writes, counted above too, for which `w` timed out.
    pub unreplicated: u64,
}

impl Counts {
    /// All records, each counted once.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.created + self.changed + self.unchanged + self.deleted + self.failed
    }
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.created += other.created;
        self.changed += other.changed;
        self.unchanged += other.unchanged;
        self.deleted += other.deleted;
        self.failed += other.failed;
        self.unreplicated += other.unreplicated;
    }
}

/// Turns chunks of input into [`Record`]s. The caller supplies the chunks, so it works on a file or a request body.
#[derive(Debug)]
pub struct Parser {
    options: Options,
    input: Input,
    /// The reader of the records, once enough input has arrived to detect the format.
    syntax: Option<Syntax>,
    /// A first pass over the same input.
    surveyed: Option<Csv>,
    entries: Entries,
    json_bytes_max: usize,
}

#[derive(Debug)]
enum Syntax {
    Json(Values),
    Csv(Csv),
}

impl Parser {
    /// Creates a parser at the start of its input, with a limit of 2 MiB on a JSON record.
    #[must_use]
    pub fn new(options: Options) -> Self {
        let input = Input::default();
        let entries = Entries::new(&options);
        Self { options, input, syntax: None, surveyed: None, entries, json_bytes_max: RECORD_BYTES_MAX }
    }

    /// Raises the limit of a JSON record from 2 MiB to [`DOCUMENT_TEXT_BYTES_MAX`].
    #[must_use]
    pub fn with_large_documents(self) -> Self {
        Self { json_bytes_max: DOCUMENT_TEXT_BYTES_MAX, ..self }
    }

    /// Reads a copy of the input in advance, so that all rows of a CSV file decide its column types. Without a survey,
    /// the first 1,000 do. Of other formats, it reads only the start.
    ///
    /// # Errors
    /// The inner error is one that would end the import.
    pub fn survey(&mut self, mut copy: impl BufRead) -> io::Result<Result<(), Problem>> {
        let mut first_pass = Self::new(self.options.clone());
        while !first_pass.input.has_ended() && !matches!(first_pass.syntax, Some(Syntax::Json(_))) {
            let chunk = copy.fill_buf()?;
            let bytes = chunk.len();
            first_pass.handle_input(if chunk.is_empty() { None } else { Some(chunk) });
            copy.consume(bytes);
            if let Err(problem) = first_pass.observe() {
                return Ok(Err(problem));
            }
        }

        if let Some(Syntax::Csv(csv)) = first_pass.syntax {
            self.surveyed = Some(csv);
        }
        Ok(Ok(()))
    }

    /// Whether the unparsed input exceeds an ordinary record.
    #[doc(hidden)]
    pub fn holds_large_record(&self) -> bool {
        self.input.rest().len() > RECORD_BYTES_MAX
    }

    /// Takes the next chunk, or `None` at the end of the input. Poll all records before the next call.
    pub fn handle_input(&mut self, bytes: Option<&[u8]>) {
        self.input.push(bytes);
    }

    /// Returns `None` if the input so far has no more records. An error is final.
    pub fn poll_record(&mut self) -> Result<Option<Record>, Problem> {
        if self.syntax.is_none() {
            self.syntax = self.detect()?;
            self.decide_column_types()?;
        }

        let found = match &mut self.syntax {
            None => None,
            Some(Syntax::Json(values)) => values.poll(&mut self.input)?.map(|record| (record, values.container())),
            Some(Syntax::Csv(csv)) => {
                let record = csv.poll(&mut self.input)?;
                let container = Container::Table(csv.key_name());
                record.map(|record| (record, container))
            }
        };
        let Some((RawRecord { line, bytes, value }, container)) = found else {
            if self.input.has_ended() {
                self.entries.handle_end();
            }
            self.input.check_encoding()?;
            return Ok(None);
        };

        let entry = value.and_then(|value| self.entries.handle_record(line, value, container));
        Ok(Some(Record { line, bytes, entry }))
    }

    /// Takes the next record without parsing it, if it is a complete line in the form of the last parsed envelope.
    /// Otherwise call [`Parser::poll_record`].
    #[doc(hidden)]
    #[inline(never)]
    pub fn poll_envelope(&mut self) -> Option<Envelope<'_>> {
        let Some(Syntax::Json(values)) = &mut self.syntax else { return None };
        let bytes = values.peek_line(&mut self.input)?;
        let line = self.input.line();

        let (key, value) = self.entries.handle_line(line, &self.input.rest()[..bytes])?;
        let (key_bytes, value_bytes) = (key.len(), value.len());
        let text = self.input.take_line(bytes);

        // The line ends with the key, the name of the field `value`, the document and a brace.
        let (before, value) = text[..bytes - 1].split_at(bytes - 1 - value_bytes);
        let key = &before[..before.len() - br#"","value":"#.len()];
        let key = str::from_utf8(&key[key.len() - key_bytes..]).ok()?;
        Some(Envelope { line, text, source: self.entries.envelope_source(), key, value })
    }

    /// The guesses made about the input, what it lacks or keeps in a foreign form, and the keys that repeat.
    pub fn take_warnings(&mut self) -> Vec<String> {
        let syntax_warnings = match &mut self.syntax {
            Some(Syntax::Json(values)) if self.input.has_ended() => values.take_warnings(),
            None | Some(Syntax::Json(_)) => Vec::new(),
            Some(Syntax::Csv(csv)) => csv.take_warnings(),
        };
        [syntax_warnings, mem::take(&mut self.entries.warnings)].concat()
    }

    /// If the input is CSV, decides its column types from the survey, or else from its first rows.
    fn decide_column_types(&mut self) -> Result<(), Problem> {
        let Some(Syntax::Csv(csv)) = &mut self.syntax else {
            return Ok(());
        };

        match self.surveyed.take() {
            Some(surveyed) => csv.adopt(surveyed)?,
            None => csv.survey_start(&self.input),
        }
        csv.decide_types()
    }

    /// Continues a survey with the input that has arrived.
    fn observe(&mut self) -> Result<(), Problem> {
        if self.syntax.is_none() {
            self.syntax = self.detect()?;
        }
        if let Some(Syntax::Csv(csv)) = &mut self.syntax {
            csv.survey(&mut self.input)?;
        }
        self.input.check_encoding()
    }

    /// Chooses the reader for the input's format. Returns `None` if that needs more input.
    fn detect(&mut self) -> Result<Option<Syntax>, Problem> {
        // A tab may separate an empty first column.
        self.input.skip_while(|byte| matches!(byte, b' ' | b'\n' | b'\r'));
        let Some(start) = self.input.first_line() else { return Ok(None) };
        refuse_other_formats(start)?;

        let looks_like_json = matches!(start, [b'{' | b'[', ..] | [b'/', b'/' | b'*', ..]);
        let format = self.options.format.unwrap_or(if looks_like_json { Format::Json } else { Format::Csv });
        if format == Format::Csv {
            return Ok(Csv::detect(&mut self.input, &self.options)?.map(Syntax::Csv));
        }

        if start.starts_with(b"/") {
            return Err(Problem::new("the input begins with a comment", "JSON has no comments: remove it"));
        }
        Ok(Some(Syntax::Json(Values::new(format, self.json_bytes_max))))
    }
}

/// Fails if `start` is the beginning of a well-known format that an import cannot read.
fn refuse_other_formats(start: &[u8]) -> Result<(), Problem> {
    let (what, hint) = match start {
        [b'P', b'K', 3, 4, ..] | [0xD0, 0xCF, 0x11, ..] => {
            ("is a workbook or a ZIP archive", "save the sheet as CSV UTF-8")
        }
        [0x1F, 0x8B, ..] => ("is compressed", "pipe it through `gzip -dc`"),
        [b'`', b'`', b'`', ..] => ("begins with a Markdown code fence", "remove the ``` lines"),
        [b'<', b'?' | b'!', ..] | [b'<', b'h', b't', b'm', b'l', ..] => {
            ("is XML or HTML", "convert it to JSON or CSV; a download may have saved an error page")
        }
        _ => return Ok(()),
    };
    Err(Problem::new(format!("the input {what}"), hint))
}
