//! The exports of other databases: CouchDB's `_all_docs`, `etcdctl get -w json` and `consul kv export`.
//!
//! CouchDB and etcd put their records into a *wrapper*, such as `{"total_rows": 2, "rows": [...]}`. Its *head* is the
//! text before the first record. etcd and Consul encode their values in Base64.
//!
//! A tool such as jq can take the records out of their wrapper, or alter them. A record is therefore also recognised by
//! its own fields, and one that almost fits is refused: stored as it is, its value would stay encoded.

use data_encoding::BASE64;
use serde_json::{Map, Value};

use super::input::Problem;
use crate::json;
use crate::size::has_too_many_values;

/// The fields that can precede the list of records.
const HEAD_FIELDS: [&str; 6] = ["total_rows", "offset", "update_seq", "header", "count", "more"];
const CONSUL_FIELDS: [&str; 5] = ["key", "value", "flags", "namespace", "partition"];
const ETCD_FIELDS: [&str; 6] = ["key", "value", "create_revision", "mod_revision", "version", "lease"];
const COUCH_FIELDS: [&str; 4] = ["id", "key", "value", "doc"];
/// Holds a value that is not UTF-8.
pub(super) const BINARY_FIELD: &str = "value_base64";

/// The database that has written an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Database {
    CouchDb,
    Etcd,
    Consul,
}

/// What a record outside a wrapper looks like.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Resemblance {
    /// The record is ordinary data.
    Plain,
    /// The record is exactly as this database exports it.
    Exact(Database),
    /// The record almost fits. The text names a *flaw*: a way in which it differs from the export.
    Near(Database, String),
}

/// The start of an object that wraps a list of records.
#[derive(Debug)]
pub(super) struct Head {
    pub(super) database: Database,
    /// The length of the head, including the `[` of the list.
    pub(super) bytes: usize,
    /// Whether a list follows. etcd omits an empty one.
    pub(super) has_list: bool,
    pub(super) fields: Map<String, Value>,
}

impl Head {
    /// Reads the head at the start of `sample`, which may end anywhere after it.
    pub(super) fn find(sample: &[u8]) -> Option<Self> {
        let mut rest = after(sample, b'{')?;
        let mut fields = Map::new();
        loop {
            let name = next_value(&mut rest)?.as_str()?.to_owned();
            rest = after(rest, b':')?;

            // The first unknown field must be the list.
            if !HEAD_FIELDS.contains(&name.as_str()) {
                rest = after(rest, b'[')?;
                let bytes = sample.len() - rest.len();
                let database = Database::from_list(&name, &fields, next_value(&mut rest))?;
                return Some(Self { database, bytes, has_list: true, fields });
            }

            fields.insert(name, next_value(&mut rest)?);
            if after(rest, b'}').is_some() && has_etcd_header(&fields) {
                return Some(Self {
                    database: Database::Etcd,
                    bytes: sample.len() - rest.len(),
                    has_list: false,
                    fields,
                });
            }
            rest = after(rest, b',')?;
        }
    }
}

impl Resemblance {
    pub(super) fn from_record(record: &Map<String, Value>) -> Self {
        as_consul(record).or_else(|| as_etcd(record)).or_else(|| as_couch(record)).unwrap_or(Self::Plain)
    }

    fn new(database: Database, flaw: Option<String>) -> Self {
        match flaw {
            None => Self::Exact(database),
            Some(flaw) => Self::Near(database, flaw),
        }
    }
}

impl Database {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::CouchDb => "CouchDB's `_all_docs`",
            Self::Etcd => "`etcdctl get -w json`",
            Self::Consul => "`consul kv export`",
        }
    }

    /// Recognises an export by the name of its list, its head and its first record. `first` is absent if the list is
    /// empty, or if that record exceeds the sample.
    fn from_list(name: &str, head: &Map<String, Value>, first: Option<Value>) -> Option<Self> {
        let first_has = |pointer| first.as_ref().is_some_and(|first| first.pointer(pointer).is_some());
        let is_couch = head.contains_key("total_rows") && (first.is_none() || first_has("/key"));
        match name {
            "rows" if is_couch || first_has("/value/rev") => Some(Self::CouchDb),
            "kvs" if has_etcd_header(head) || first_has("/mod_revision") => Some(Self::Etcd),
            _ => None,
        }
    }

    /// Returns the key and the document of a record.
    pub(super) fn unpack(self, mut record: Map<String, Value>) -> Result<(String, Map<String, Value>), Problem> {
        let key_field = if self == Self::CouchDb { "id" } else { "key" };
        let Some(Value::String(mut key)) = record.remove(key_field) else {
            return Err(Problem::new("the record has no key", "remove it from the export"));
        };

        if self == Self::CouchDb {
            let Some(Value::Object(document)) = record.remove("doc") else {
                let hint = "export with `_all_docs?include_docs=true`, and without deleted documents";
                return Err(Problem::new(format!("the row of {key:?} has no document"), hint));
            };
            return Ok((key, document));
        }

        if self == Self::Etcd {
            key = decode_etcd_key(&key)?;
        }
        let Some(bytes) = decoded(record.get("value")) else {
            return Err(Problem::new(format!("the value of {key:?} is not Base64"), "export it again"));
        };

        // Consul's flags, namespace and partition are kept unless they are the defaults. No metadata of etcd is kept.
        record.retain(|name, value| self == Self::Consul && name != "value" && *value != 0 && *value != "default");
        Ok((key, document(bytes, record)))
    }
}

fn as_consul(record: &Map<String, Value>) -> Option<Resemblance> {
    // Consul's HTTP API capitalises the names.
    let find = |name| record.iter().find(|(field, _)| field.eq_ignore_ascii_case(name)).map(|(_, value)| value);
    let flags = find("flags")?;
    let _key = find("key")?;
    let value = find("value")?;

    let mut flaws = Vec::new();
    if !flags.is_u64() {
        flaws.push("`flags` is not an unsigned integer".to_owned());
    }
    flaws.extend(not_base64("value", Some(value)));
    flaws.extend(other_field(record, &CONSUL_FIELDS));

    // Ordinary data has these field names too, so a record with several flaws is not Consul's.
    if flaws.len() > 1 {
        return None;
    }
    Some(Resemblance::new(Database::Consul, flaws.pop()))
}

fn as_etcd(record: &Map<String, Value>) -> Option<Resemblance> {
    let key = record.get("key")?;
    if !record.contains_key("mod_revision") && !record.contains_key("create_revision") {
        return None;
    }

    let flaw = not_base64("key", Some(key))
        .or_else(|| not_base64("value", record.get("value")))
        .or_else(|| other_field(record, &ETCD_FIELDS));
    Some(Resemblance::new(Database::Etcd, flaw))
}

fn as_couch(record: &Map<String, Value>) -> Option<Resemblance> {
    let id = record.get("id")?;
    let _key = record.get("key")?;
    let value = record.get("value")?;

    let has_revision = value["rev"].as_str().is_some_and(is_couch_revision);
    let has_document = record.get("doc").is_some_and(|doc| doc["_id"] == *id);
    if !has_revision && !has_document {
        return None;
    }
    Some(Resemblance::new(Database::CouchDb, other_field(record, &COUCH_FIELDS)))
}

/// Whether `text` begins with a number and a dash, as `3-917fa23` does.
fn is_couch_revision(text: &str) -> bool {
    text.split_once('-').is_some_and(|(number, _)| number.parse::<u64>().is_ok())
}

/// Returns a flaw if the record has a field besides the `known` ones.
fn other_field(record: &Map<String, Value>, known: &[&str]) -> Option<String> {
    record.keys().find(|name| !known.contains(&name.as_str())).map(|name| format!("it has the field `{name:.100}`"))
}

/// Returns a flaw if the `value` of the field `name` is not Base64.
fn not_base64(name: &str, value: Option<&Value>) -> Option<String> {
    decoded(value).is_none().then(|| format!("`{name}` is not Base64"))
}

fn decode_etcd_key(key: &str) -> Result<String, Problem> {
    let text = BASE64.decode(key.as_bytes()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    text.ok_or_else(|| Problem::new(format!("the key {key:?} is not UTF-8 text in Base64"), "rename it in etcd"))
}

/// Decodes a value from Base64. For an empty value, etcd omits the field, and Consul's HTTP API writes `null`.
fn decoded(value: Option<&Value>) -> Option<Vec<u8>> {
    match value {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(value) => BASE64.decode(value.as_str()?.as_bytes()).ok(),
    }
}

/// Builds the document for a decoded value. A JSON object is the document itself, unless there is `metadata` to keep
/// beside it. Any other value goes into a field.
fn document(bytes: Vec<u8>, mut metadata: Map<String, Value>) -> Map<String, Value> {
    let (name, value) = match String::from_utf8(bytes) {
        Err(error) => (BINARY_FIELD, BASE64.encode(error.as_bytes()).into()),
        Ok(text) if has_too_many_values(text.as_bytes()) => ("value", text.into()),
        Ok(text) => match json::parse(&text) {
            Ok(Value::Object(fields)) if metadata.is_empty() => return fields,
            Ok(object @ Value::Object(_)) => ("value", object),
            _ => ("value", text.into()),
        },
    };
    metadata.insert(name.to_owned(), value);
    metadata
}

fn has_etcd_header(fields: &Map<String, Value>) -> bool {
    fields.get("header").is_some_and(|header| header.get("cluster_id").is_some() && header.get("revision").is_some())
}

/// The text after `delimiter`, if only whitespace precedes that.
fn after(text: &[u8], delimiter: u8) -> Option<&[u8]> {
    text.trim_ascii_start().strip_prefix(&[delimiter])
}

/// Parses the JSON value at the start of `text`, and advances `text` past it.
fn next_value(text: &mut &[u8]) -> Option<Value> {
    let mut values = serde_json::Deserializer::from_slice(text).into_iter();
    let value = values.next()?.ok()?;
    *text = &text[values.byte_offset()..];
    Some(value)
}
