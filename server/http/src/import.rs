//! Reads documents from JSON Lines, a JSON array or CSV, for the API and the CLI.
//!
//! The result does not depend on how the input is divided into chunks.

mod column;
mod csv;
mod input;
mod rows;
mod values;

use knot_engine::documents::Scope;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use self::column::Decimal;
use self::csv::Csv;
pub use self::input::Problem;
use self::input::{Input, Item, RECORD_BYTES_MAX};
use self::values::Values;
use crate::api::DOCUMENT_TEXT_BYTES_MAX;

/// In order of preference, in any letter case.
const KEY_FIELDS: [&str; 3] = ["key", "id", "_id"];
/// The fields of `knot doc export`, `get` and `list`.
const ENVELOPE_FIELDS: [&str; 7] = ["key", "value", "deleted", "collection", "zone", "etag", "modified"];
const GENERATED_KEY_CHARACTERS: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// An array, JSON Lines, or indented objects.
    Json,
    JsonLines,
    Csv,
}

#[derive(Clone, Debug, Default)]
pub struct Options {
    /// Detected if absent.
    pub format: Option<Format>,
    pub key: Option<String>,
    pub generate_keys: bool,
    /// CSV columns that stay text; `*` is all.
    pub text: Vec<String>,
    pub decimal: Option<Decimal>,
    /// Accept an export of several collections.
    pub allows_several_collections: bool,
}

#[derive(Debug, PartialEq)]
pub struct Record {
    /// Where the record begins, from 1.
    pub line: u64,
    pub bytes: usize,
    pub entry: Result<Entry, Problem>,
}

#[derive(Debug, PartialEq)]
pub struct Entry {
    /// The collection that an exported document came from.
    pub source: Option<(Scope, String)>,
    pub key: String,
    /// `None` deletes.
    pub value: Option<Value>,
}

/// Records by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub created: u64,
    pub changed: u64,
    pub unchanged: u64,
    pub deleted: u64,
    pub failed: u64,
    /// Writes, counted above too, for which `w` timed out.
    pub unreplicated: u64,
}

impl Counts {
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

#[derive(Debug)]
pub struct Parser {
    options: Options,
    input: Input,
    syntax: Option<Syntax>,
    first_source: Option<(Scope, String)>,
    json_bytes_max: usize,
}

#[derive(Debug)]
enum Syntax {
    Json(Values),
    Csv(Csv),
}

impl Parser {
    #[must_use]
    pub fn new(options: Options) -> Self {
        Self { options, input: Input::default(), syntax: None, first_source: None, json_bytes_max: RECORD_BYTES_MAX }
    }

    /// Raises the limit of a JSON record from 2 MiB to [`DOCUMENT_TEXT_BYTES_MAX`].
    #[must_use]
    pub fn with_large_documents(self) -> Self {
        Self { json_bytes_max: DOCUMENT_TEXT_BYTES_MAX, ..self }
    }

    /// Whether the unparsed input exceeds an ordinary record.
    pub(crate) fn holds_large_record(&self) -> bool {
        self.input.rest().len() > RECORD_BYTES_MAX
    }

    /// `None` ends the input. Poll all records before the next call.
    pub fn handle_input(&mut self, bytes: Option<&[u8]>) {
        self.input.push(bytes);
    }

    /// Returns `None` if the input so far has no more records. An error is final.
    pub fn poll_record(&mut self) -> Result<Option<Record>, Problem> {
        if self.syntax.is_none() {
            self.syntax = self.detect()?;
        }
        let item = match &mut self.syntax {
            None => None,
            Some(Syntax::Json(values)) => values.poll(&mut self.input)?,
            Some(Syntax::Csv(csv)) => csv.poll(&mut self.input)?,
        };
        let Some(Item { line, bytes, value }) = item else { return self.input.check().map(|()| None) };
        Ok(Some(Record { line, bytes, entry: value.and_then(|value| self.entry(value)) }))
    }

    /// The guesses made about a CSV file.
    pub fn take_warnings(&mut self) -> Vec<String> {
        if let Some(Syntax::Csv(csv)) = &mut self.syntax { csv.take_warnings() } else { Vec::new() }
    }

    fn detect(&mut self) -> Result<Option<Syntax>, Problem> {
        // A tab may separate an empty first column.
        self.input.skip_while(|byte| matches!(byte, b' ' | b'\n'));
        let Some(start) = self.input.first_line() else { return Ok(None) };
        let refuse = |what: &str, hint| Err(Problem::new(format!("the input {what}"), hint));
        let format = match (start, self.options.format) {
            ([b'P', b'K', 3, 4, ..] | [0xD0, 0xCF, 0x11, ..], _) => {
                return refuse("is a workbook or a ZIP archive", "save the sheet as CSV UTF-8");
            }
            ([0x1F, 0x8B, ..], _) => return refuse("is compressed", "pipe it through `gzip -dc`"),
            ([b'`', b'`', b'`', ..], _) => return refuse("begins with a Markdown code fence", "remove the ``` lines"),
            (_, Some(format)) => format,
            ([b'{' | b'[', ..] | [b'/', b'/' | b'*', ..], None) => Format::Json,
            (_, None) => Format::Csv,
        };
        if format != Format::Csv {
            let spans_lines = format == Format::Json && matches!(start, [b'[', ..] | [b'{']);
            if start.starts_with(b"/") {
                return refuse("begins with a comment", "JSON has no comments: remove it");
            }
            return Ok(Some(Syntax::Json(Values::new(spans_lines, self.json_bytes_max))));
        }
        let Options { key, generate_keys, text, decimal, .. } = &self.options;
        let keys = key.as_deref().map_or(KEY_FIELDS.to_vec(), |key| vec![key]);
        let keys = if *generate_keys { &[][..] } else { &keys[..] };
        Ok(Csv::detect(&mut self.input, keys, text, *decimal)?.map(Syntax::Csv))
    }

    fn entry(&mut self, value: Value) -> Result<Entry, Problem> {
        let Value::Object(mut fields) = value else {
            return Err(Problem::new("the record is not a JSON object", "write one object for each document"));
        };
        if self.options.generate_keys {
            let value = Value::Object(fields);
            let key = blake3::hash(value.to_string().as_bytes()).to_hex()[..GENERATED_KEY_CHARACTERS].to_owned();
            return Ok(Entry { source: None, key, value: Some(value) });
        }
        let key = key_of(&fields, self.options.key.as_deref())?;
        if self.options.key.is_some() || matches!(self.syntax, Some(Syntax::Csv(_))) || !is_envelope(&fields) {
            return Ok(Entry { source: None, key, value: Some(Value::Object(fields)) });
        }
        let text = |name| fields.get(name).and_then(Value::as_str);
        let scope = text("zone").map_or(Scope::Global, |zone| Scope::Zone(zone.into()));
        let source = text("collection").map(|collection| (scope, collection.to_owned()));
        if let Some(source) = &source
            && !self.options.allows_several_collections
            && self.first_source.get_or_insert_with(|| source.clone()) != source
        {
            let hint = "import several collections with `knot doc import`, without --collection and --zone";
            return Err(Problem::new("the record belongs to another collection than the first", hint));
        }
        Ok(Entry { source, key, value: fields.remove("value") })
    }
}

fn is_envelope(fields: &Map<String, Value>) -> bool {
    let content = (fields.get("value"), fields.get("deleted"));
    matches!(content, (Some(Value::Object(_)), None) | (None, Some(Value::Bool(true))))
        && fields.keys().all(|name| ENVELOPE_FIELDS.contains(&name.as_str()))
}

fn key_of(fields: &Map<String, Value>, named: Option<&str>) -> Result<String, Problem> {
    let names = if named.is_some() { named.as_slice() } else { &KEY_FIELDS[..] };
    let find = |name: &&str| {
        let in_any_case = || fields.iter().find(|(field, _)| field.eq_ignore_ascii_case(name));
        fields.get_key_value(*name).or_else(in_any_case)
    };
    match names.iter().find_map(find) {
        Some((_, Value::String(key))) => Ok(key.clone()),
        Some((_, Value::Number(key))) if !key.is_f64() => Ok(key.to_string()),
        Some((name, _)) => Err(Problem::no_key(format!("the key field `{name}` is neither text nor an integer"))),
        None => Err(Problem::no_key(format!("the record has no field `{}`", names.join("` or `")))),
    }
}
