//! The exports of other databases: CouchDB's `_all_docs`, `etcdctl get -w json` and `consul kv export`.
//!
//! A tool such as jq can take the records out of their wrapper, or alter them. A record is therefore also recognised by
//! its own [`Shape`], and one that almost fits is refused: stored as it is, its value would stay encoded.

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    CouchDb,
    Etcd,
    Consul,
}

/// What a record outside a wrapper looks like.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Plain,
    Exact(Origin),
    /// With what differs from the export.
    Near(Origin, String),
}

/// The start of an object that wraps a list of records.
#[derive(Debug)]
pub(super) struct Head {
    pub(super) origin: Origin,
    /// Includes the `[` of the list.
    pub(super) bytes: usize,
    /// etcd omits an empty list.
    pub(super) has_list: bool,
    pub(super) fields: Map<String, Value>,
}

impl Head {
    /// `sample` may end anywhere after the head.
    pub(super) fn find(sample: &[u8]) -> Option<Self> {
        let (mut rest, mut fields) = (after(sample, b'{')?, Map::new());
        loop {
            let name = next_value(&mut rest)?.as_str()?.to_owned();
            rest = after(rest, b':')?;
            if !HEAD_FIELDS.contains(&name.as_str()) {
                rest = after(rest, b'[')?;
                let bytes = sample.len() - rest.len();
                let origin = Origin::of_list(&name, &fields, next_value(&mut rest))?;
                return Some(Self { origin, bytes, has_list: true, fields });
            }
            fields.insert(name, next_value(&mut rest)?);
            if after(rest, b'}').is_some() && has_etcd_header(&fields) {
                return Some(Self { origin: Origin::Etcd, bytes: sample.len() - rest.len(), has_list: false, fields });
            }
            rest = after(rest, b',')?;
        }
    }
}

impl Shape {
    pub(super) fn of(record: &Map<String, Value>) -> Self {
        let Some((origin, flaws)) = as_consul(record).or_else(|| as_etcd(record)).or_else(|| as_couch(record)) else {
            return Self::Plain;
        };
        flaws.into_iter().next().map_or(Self::Exact(origin), |flaw| Self::Near(origin, flaw))
    }
}

impl Origin {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::CouchDb => "CouchDB's `_all_docs`",
            Self::Etcd => "`etcdctl get -w json`",
            Self::Consul => "`consul kv export`",
        }
    }

    /// `first` is absent if the list is empty, or its first record exceeds the sample.
    fn of_list(name: &str, head: &Map<String, Value>, first: Option<Value>) -> Option<Self> {
        let first_has = |pointer| first.as_ref().is_some_and(|first| first.pointer(pointer).is_some());
        let is_couch = head.contains_key("total_rows") && (first.is_none() || first_has("/key"));
        match name {
            "rows" if is_couch || first_has("/value/rev") => Some(Self::CouchDb),
            "kvs" if has_etcd_header(head) || first_has("/mod_revision") => Some(Self::Etcd),
            _ => None,
        }
    }

    /// Returns the key and the document of a record.
    pub(super) fn unwrap(self, mut record: Map<String, Value>) -> Result<(String, Map<String, Value>), Problem> {
        let Some(Value::String(mut key)) = record.remove(if self == Self::CouchDb { "id" } else { "key" }) else {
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
            let text = BASE64.decode(key.as_bytes()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            let error = || Problem::new(format!("the key {key:?} is not UTF-8 text in Base64"), "rename it in etcd");
            key = text.ok_or_else(error)?;
        }
        let Some(bytes) = decoded(record.get("value")) else {
            return Err(Problem::new(format!("the value of {key:?} is not Base64"), "export it again"));
        };
        record.retain(|name, value| self == Self::Consul && name != "value" && *value != 0 && *value != "default");
        Ok((key, document(bytes, record)))
    }
}

/// An origin, and the ways in which a record differs from its export.
type Likeness = Option<(Origin, Vec<String>)>;

/// Ordinary data has these field names too, so a record with several flaws is not Consul's. Consul's HTTP API
/// capitalises the names.
fn as_consul(record: &Map<String, Value>) -> Likeness {
    let find = |name| record.iter().find(|(field, _)| field.eq_ignore_ascii_case(name)).map(|(_, value)| value);
    let (flags, _, value) = (find("flags")?, find("key")?, find("value")?);
    let flags = (!flags.is_u64()).then(|| "`flags` is not an unsigned integer".to_owned());
    let flaws: Vec<_> =
        [flags, not_base64("value", Some(value)), other_field(record, &CONSUL_FIELDS)].into_iter().flatten().collect();
    (flaws.len() <= 1).then_some((Origin::Consul, flaws))
}

fn as_etcd(record: &Map<String, Value>) -> Likeness {
    let key =
        record.get("key").filter(|_| record.contains_key("mod_revision") || record.contains_key("create_revision"))?;
    let flaws =
        [not_base64("key", Some(key)), not_base64("value", record.get("value")), other_field(record, &ETCD_FIELDS)];
    Some((Origin::Etcd, flaws.into_iter().flatten().collect()))
}

fn as_couch(record: &Map<String, Value>) -> Likeness {
    let id = record.get("id").filter(|_| record.contains_key("key"))?;
    let value = record.get("value")?;
    let is_revision = |rev: &str| rev.split_once('-').is_some_and(|(number, _)| number.parse::<u64>().is_ok());
    let is_row =
        value["rev"].as_str().is_some_and(is_revision) || record.get("doc").is_some_and(|doc| doc["_id"] == *id);
    is_row.then(|| (Origin::CouchDb, other_field(record, &COUCH_FIELDS).into_iter().collect()))
}

fn other_field(record: &Map<String, Value>, known: &[&str]) -> Option<String> {
    record.keys().find(|name| !known.contains(&name.as_str())).map(|name| format!("it has the field `{name:.100}`"))
}

fn not_base64(name: &str, value: Option<&Value>) -> Option<String> {
    decoded(value).is_none().then(|| format!("`{name}` is not Base64"))
}

/// etcd omits an empty value, and Consul's HTTP API writes `null`.
fn decoded(value: Option<&Value>) -> Option<Vec<u8>> {
    match value {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(value) => BASE64.decode(value.as_str()?.as_bytes()).ok(),
    }
}

/// A JSON object is the document itself, unless there is `metadata` to keep beside it.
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

fn after(text: &[u8], mark: u8) -> Option<&[u8]> {
    text.trim_ascii_start().strip_prefix(&[mark])
}

fn next_value(text: &mut &[u8]) -> Option<Value> {
    let mut values = serde_json::Deserializer::from_slice(text).into_iter();
    let value = values.next()?.ok()?;
    *text = &text[values.byte_offset()..];
    Some(value)
}
