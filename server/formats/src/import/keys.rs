//! Finds the key of each record, and the keys that repeat.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use knot_engine::documents::Scope;
use serde_json::{Map, Value};

use super::input::Problem;
use super::{Entry, Options, mongo};

/// The fields that hold the key by default, in order of preference. Their letter case does not matter.
pub(super) const KEY_FIELDS: [&str; 3] = ["key", "id", "_id"];
const GENERATED_KEY_CHARACTERS: usize = 32;
/// How many keys are checked for repeats. They take about 35 MB.
const REMEMBERED_KEYS_MAX: usize = 1_000_000;
const REPEAT_WARNINGS_MAX: u64 = 10;

/// Where the key is. It is the same place in every record.
#[derive(Debug)]
pub(super) enum KeyField {
    /// The key is a hash of the record.
    Generated,
    /// The key is at this path.
    Named(String),
    /// The first record that has one of [`KEY_FIELDS`] decides.
    Undecided,
    /// The record in `line` has decided on the field `name`.
    Found { name: String, line: u64 },
}

impl KeyField {
    pub(super) fn new(options: &Options) -> Self {
        if options.generate_keys { Self::Generated } else { options.key.clone().map_or(Self::Undecided, Self::Named) }
    }

    /// Whether the user chose the key. A record such as `{"key": .., "value": ..}` is then stored whole.
    pub(super) fn is_chosen(&self) -> bool {
        matches!(self, Self::Generated | Self::Named(_))
    }

    /// Returns the entry that writes the whole record under its key.
    pub(super) fn entry(&mut self, line: u64, fields: Map<String, Value>) -> Result<Entry, Problem> {
        let value = Value::Object(fields);
        Ok(Entry { source: None, key: self.key(line, &value)?, value: Some(value) })
    }

    fn key(&mut self, line: u64, record: &Value) -> Result<String, Problem> {
        match self {
            Self::Generated => {
                let hash = blake3::hash(record.to_string().as_bytes());
                Ok(hash.to_hex()[..GENERATED_KEY_CHARACTERS].to_owned())
            }
            Self::Named(path) => match follow(record, path) {
                Some(value) => key_text(path, value),
                None => Err(missing(record, format!("the record has no field `{path}`"))),
            },
            Self::Found { name, line } => match field(record, name) {
                Some((name, value)) => key_text(name, value),
                None => {
                    Err(missing(record, format!("the record has no field `{name}`, which is the key in line {line}")))
                }
            },
            Self::Undecided => {
                let Some((name, value)) = KEY_FIELDS.iter().find_map(|name| field(record, name)) else {
                    return Err(missing(record, format!("the record has no field `{}`", KEY_FIELDS.join("` or `"))));
                };
                *self = Self::Found { name: name.clone(), line };
                key_text(name, value)
            }
        }
    }
}

/// Warns of records that write the same document.
#[derive(Debug, Default)]
pub(super) struct DuplicateKeys {
    /// The first line of each key, by its hash. A collision costs only a wrong warning.
    lines: HashMap<u64, u64>,
    count: u64,
    is_full: bool,
}

impl DuplicateKeys {
    /// Remembers the key of an entry, and returns a warning if one is due.
    pub(super) fn handle_entry(&mut self, line: u64, source: Option<&(Scope, String)>, key: &str) -> Option<String> {
        let mut hasher = DefaultHasher::new();
        if let Some((scope, collection)) = source {
            (if let Scope::Zone(zone) = scope { Some(zone) } else { None }, collection).hash(&mut hasher);
        }
        key.hash(&mut hasher);
        let hash = hasher.finish();

        if let Some(first) = self.lines.get(&hash) {
            self.count += 1;
            if self.count > REPEAT_WARNINGS_MAX {
                return None;
            }
            return Some(format!("line {line} repeats the key \"{key:.100}\" of line {first}: both name one document"));
        }

        if self.lines.len() < REMEMBERED_KEYS_MAX {
            self.lines.insert(hash, line);
        } else if !self.is_full {
            self.is_full = true;
            return Some(format!("line {line}: only the first {REMEMBERED_KEYS_MAX} keys are checked for repeats"));
        }
        None
    }

    /// Counts the repeats once, if some had no warning of their own.
    pub(super) fn handle_end(&mut self) -> Option<String> {
        let count = std::mem::take(&mut self.count);
        (count > REPEAT_WARNINGS_MAX).then(|| format!("{count} records repeat the key of an earlier one"))
    }
}

/// Finds the field `name` in any letter case, and prefers the exact one.
fn field<'a>(object: &'a Value, name: &str) -> Option<(&'a String, &'a Value)> {
    let fields = object.as_object()?;
    fields.get_key_value(name).or_else(|| fields.iter().find(|(field, _)| field.eq_ignore_ascii_case(name)))
}

/// Finds the value at `path`: a field's name, or else a JSON Pointer, or else names and indexes with dots between them.
fn follow<'a>(record: &'a Value, path: &str) -> Option<&'a Value> {
    if let Some(value) = child(record, path) {
        return Some(value);
    }
    if path.starts_with('/') {
        return record.pointer(path);
    }
    path.strip_prefix('.').unwrap_or(path).split('.').try_fold(record, child)
}

/// The element or field of `value` that `name` names.
fn child<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    match value.as_array() {
        Some(elements) => elements.get(name.parse::<usize>().ok()?),
        None => field(value, name).map(|(_, value)| value),
    }
}

fn key_text(name: &str, value: &Value) -> Result<String, Problem> {
    match mongo::identifier(value).as_ref().unwrap_or(value) {
        Value::String(key) => Ok(key.clone()),
        Value::Number(key) if !key.is_f64() => Ok(key.to_string()),
        Value::Object(_) | Value::Array(_) => Err(Problem::new(
            format!("the key field `{name}` is neither text nor an integer"),
            "name a value inside it with a path such as --key _id.name (?key=), or use --generate-keys",
        )),
        Value::Null | Value::Bool(_) | Value::Number(_) => {
            Err(Problem::no_key(format!("the key field `{name}` is neither text nor an integer")))
        }
    }
}

/// The problem of a record without a key. Such a record may be a response that wraps the real records.
fn missing(record: &Value, error: String) -> Problem {
    let mut problem = Problem::no_key(error);
    if let Some(fields) = record.as_object()
        && let Some((name, _)) = fields.iter().find(|(_, value)| holds_records(value))
    {
        problem.hint =
            format!("{}; if `{name:.100}` lists the records, extract it first, as with jq", problem.hint).into();
    }
    problem
}

/// Whether `value` is an array whose first element has a key field.
fn holds_records(value: &Value) -> bool {
    KEY_FIELDS.iter().any(|name| field(&value[0], name).is_some())
}
