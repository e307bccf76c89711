//! Reads the value of an Automerge file as JSON, and notes what JSON cannot express. Only the parser may call it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use automerge::{Automerge, AutomergeError, ObjId, ObjType, ROOT, ReadDoc, ScalarValueRef, ValueRef};
use data_encoding::BASE64;
use knot_engine::Wall;
use knot_engine::documents::JSON_DEPTH_MAX;
use knot_formats::size::BODY_BYTES_MAX;
use knot_formats::timestamp::rfc3339;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::cli::output::shortened;

pub(super) const FILE_BYTES_MAX: usize = 64 << 20;
/// Every Automerge file begins with these bytes.
const MAGIC: [u8; 4] = [0x85, 0x6f, 0x4a, 0x83];
/// The years 0 to 9999, which RFC 3339 can express.
const DATES_MS: RangeInclusive<i64> = -62_167_219_200_000..=253_402_300_799_999;
/// The library reads this character where a text holds a block, such as the start of a paragraph.
const BLOCK: char = '\u{fffc}';
/// How many places a report names for each kind of conversion.
const EXAMPLES_MAX: usize = 3;
const POINTER_CHARACTERS_MAX: usize = 80;

#[derive(Serialize, Deserialize)]
pub(super) struct Converted {
    pub(super) json: String,
    /// One line for each kind of conversion.
    pub(super) conversions: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error("the parser cannot limit its resources: {0}")]
    Unlimited(std::io::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("it is empty")]
    Empty,
    #[error("it is longer than {FILE_BYTES_MAX} bytes")]
    TooLong,
    #[error("it is not an Automerge file; pass the bytes of `save()` without any encoding, or JSON as @FILE")]
    OtherFormat,
    #[error("it is damaged or truncated: {0}")]
    Damaged(Box<AutomergeError>),
    #[error("it lacks changes that its other changes depend on; save the whole document with `save()`")]
    Incomplete,
    #[error("its value is nested more than {JSON_DEPTH_MAX} levels deep")]
    TooDeep,
    #[error("its value is longer than {BODY_BYTES_MAX} bytes as JSON; split the document into several")]
    ValueTooLong,
    #[error("the value at {0} has a type of a later Automerge release")]
    UnknownType(String),
}

impl From<AutomergeError> for FileError {
    fn from(error: AutomergeError) -> Self {
        if matches!(error, AutomergeError::MissingDeps) { Self::Incomplete } else { Self::Damaged(error.into()) }
    }
}

pub(super) fn to_json(file: &[u8]) -> Result<Converted, FileError> {
    let document = load(file)?;
    let mut converter = Converter { document: &document, path: Vec::new(), found: BTreeMap::new() };
    let json = converter.object(&ROOT, ObjType::Map)?.to_string();
    if json.len() > BODY_BYTES_MAX {
        return Err(FileError::ValueTooLong);
    }

    let conversions = converter.found.iter().map(|(conversion, places)| places.describe(conversion)).collect();
    Ok(Converted { json, conversions })
}

fn load(file: &[u8]) -> Result<Automerge, FileError> {
    // The library would read `{}`, so a failed download would clear the document.
    if file.is_empty() {
        return Err(FileError::Empty);
    }
    if !file.starts_with(&MAGIC) {
        return Err(FileError::OtherFormat);
    }
    if file.len() > FILE_BYTES_MAX {
        return Err(FileError::TooLong);
    }

    // After a saved document, the library silently skips the changes that it cannot apply.
    let document = Automerge::load(file)?;
    if document.get_missing_deps(&[]).is_empty() { Ok(document) } else { Err(FileError::Incomplete) }
}

/// A depth-first walk over a document.
struct Converter<'a> {
    document: &'a Automerge,
    /// The field names and indexes that lead to the current value.
    path: Vec<String>,
    /// The places of each conversion, by its description.
    found: BTreeMap<&'static str, ConvertedPlaces>,
}

impl Converter<'_> {
    fn object(&mut self, id: &ObjId, kind: ObjType) -> Result<Value, FileError> {
        match kind {
            ObjType::Text => self.text(id),
            ObjType::Map | ObjType::Table | ObjType::List if self.path.len() >= JSON_DEPTH_MAX => {
                Err(FileError::TooDeep)
            }
            ObjType::Map | ObjType::Table => {
                let mut fields = Map::new();
                for field in self.document.map_range(id, ..) {
                    let value = self.child(field.key.to_string(), &field.value, &field.id(), field.conflict)?;
                    fields.insert(field.key.into_owned(), value);
                }
                Ok(fields.into())
            }
            ObjType::List => {
                let mut elements = Vec::new();
                for element in self.document.list_range(id, ..) {
                    elements.push(self.child(
                        element.index.to_string(),
                        &element.value,
                        &element.id(),
                        element.conflict,
                    )?);
                }
                Ok(elements.into())
            }
        }
    }

    fn child(
        &mut self,
        name: String,
        value: &ValueRef<'_>,
        id: &ObjId,
        has_conflict: bool,
    ) -> Result<Value, FileError> {
        self.path.push(name);
        if has_conflict {
            self.record("kept only the winners of conflicts");
        }

        let converted = match value {
            ValueRef::Object(kind) => self.object(id, *kind),
            ValueRef::Scalar(scalar) => self.scalar(scalar),
        };
        self.path.pop();
        converted
    }

    fn text(&mut self, id: &ObjId) -> Result<Value, FileError> {
        let text = self.document.text(id)?;
        self.record("converted collaborative text to strings");
        if !self.document.marks(id)?.is_empty() {
            self.record("dropped the formatting of text");
        }
        if text.contains(BLOCK) {
            self.record("converted blocks in text to U+FFFC");
        }
        Ok(text.into())
    }

    fn scalar(&mut self, scalar: &ScalarValueRef<'_>) -> Result<Value, FileError> {
        let (value, conversion) = match scalar {
            ScalarValueRef::Null => return Ok(Value::Null),
            ScalarValueRef::Boolean(yes) => return Ok((*yes).into()),
            ScalarValueRef::Int(number) => return Ok((*number).into()),
            ScalarValueRef::Uint(number) => return Ok((*number).into()),
            ScalarValueRef::F64(number) if number.is_finite() => return Ok((*number).into()),
            ScalarValueRef::Str(text) => return Ok(text.to_string().into()),
            ScalarValueRef::Unknown { .. } => return Err(FileError::UnknownType(pointer(&self.path))),

            ScalarValueRef::F64(_) => (Value::Null, "converted NaN and infinity to null"),
            ScalarValueRef::Counter(total) => ((*total).into(), "converted counters to numbers"),
            ScalarValueRef::Bytes(bytes) => (BASE64.encode(bytes).into(), "converted bytes to base64 strings"),
            ScalarValueRef::Timestamp(ms) if DATES_MS.contains(ms) => {
                (rfc3339(Wall(*ms)).into(), "converted timestamps to RFC 3339 strings")
            }
            ScalarValueRef::Timestamp(ms) => {
                ((*ms).into(), "converted timestamps outside the years 0 to 9999 to numbers")
            }
        };
        self.record(conversion);
        Ok(value)
    }

    fn record(&mut self, conversion: &'static str) {
        let places = self.found.entry(conversion).or_default();
        if places.examples.len() < EXAMPLES_MAX {
            places.examples.push(pointer(&self.path));
        } else {
            places.others += 1;
        }
    }
}

#[derive(Default)]
struct ConvertedPlaces {
    /// The JSON pointers of the first places.
    examples: Vec<String>,
    others: usize,
}

impl ConvertedPlaces {
    fn describe(&self, conversion: &str) -> String {
        let examples = self.examples.join(", ");
        match self.others {
            0 => format!("{conversion}: {examples}"),
            others => format!("{conversion}: {examples} and {others} more"),
        }
    }
}

/// A JSON pointer for a message.
fn pointer(path: &[String]) -> String {
    let tokens: Vec<String> = path.iter().map(|name| name.replace('~', "~0").replace('/', "~1")).collect();
    shortened(&format!("/{}", tokens.join("/")), POINTER_CHARACTERS_MAX)
}
