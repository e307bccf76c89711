//! Turns records into entries. The first record that can answer a question about the file answers it for all.

use knot_engine::documents::Scope;
use serde_json::{Map, Value};

use super::foreign::{self, BINARY_FIELD, Origin};
use super::input::Problem;
use super::keys::{KeyField, Repeats};
use super::{Entry, Options};

/// The fields of `knot doc export`, `get` and `list`.
const ENVELOPE_FIELDS: [&str; 7] = ["key", "value", "deleted", "collection", "zone", "etag", "modified"];

/// What contains a record.
#[derive(Clone, Copy, Debug)]
pub(super) enum Container<'a> {
    /// Holds the name of the key column.
    Table(Option<&'a str>),
    Sequence,
    Array,
    Export(Origin),
}

#[derive(Debug)]
pub(super) struct Entries {
    key_field: KeyField,
    allows_several_collections: bool,
    first_source: Option<(Scope, String)>,
    is_consul: Option<bool>,
    /// Whether a record of `key` and `value` wraps its document, or is one.
    has_envelopes: Option<bool>,
    has_binary_values: bool,
    repeats: Repeats,
    /// At most 13.
    pub(super) warnings: Vec<String>,
}

impl Entries {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            key_field: KeyField::new(options),
            allows_several_collections: options.allows_several_collections,
            first_source: None,
            is_consul: None,
            has_envelopes: None,
            has_binary_values: false,
            repeats: Repeats::default(),
            warnings: Vec::new(),
        }
    }

    pub(super) fn handle_record(&mut self, line: u64, value: Value, within: Container<'_>) -> Result<Entry, Problem> {
        let Value::Object(fields) = value else {
            return Err(Problem::new("the record is not a JSON object", "write one object for each document"));
        };
        let entry = match within {
            Container::Export(origin) => self.on_foreign(line, origin, fields),
            Container::Table(Some(name)) => KeyField::Named(name.to_owned()).entry(line, fields),
            Container::Table(None) => self.key_field.entry(line, fields),
            _ if self.key_field.is_chosen() => self.key_field.entry(line, fields),
            Container::Array if *self.is_consul.get_or_insert_with(|| foreign::is_consul_entry(&fields)) => {
                self.on_foreign(line, Origin::Consul, fields)
            }
            Container::Array | Container::Sequence if self.is_envelope(&fields)? => self.on_envelope(line, fields),
            Container::Array | Container::Sequence => self.key_field.entry(line, fields),
        }?;
        self.warnings.extend(self.repeats.handle_entry(line, &entry));
        Ok(entry)
    }

    pub(super) fn handle_end(&mut self) {
        self.warnings.extend(self.repeats.handle_end());
    }

    fn on_foreign(&mut self, line: u64, origin: Origin, record: Map<String, Value>) -> Result<Entry, Problem> {
        let (key, fields) = origin.unwrap(record)?;
        let is_binary = origin != Origin::CouchDb && fields.contains_key(BINARY_FIELD);
        if is_binary && !std::mem::replace(&mut self.has_binary_values, true) {
            self.warnings
                .push(format!("the value of \"{key:.100}\" is not text: such values are stored in `{BINARY_FIELD}`"));
        }
        if self.key_field.is_chosen() {
            return self.key_field.entry(line, fields);
        }
        Ok(Entry { source: None, key, value: Some(Value::Object(fields)) })
    }

    fn is_envelope(&mut self, fields: &Map<String, Value>) -> Result<bool, Problem> {
        if !fields.contains_key("key") || !fields.keys().all(|name| ENVELOPE_FIELDS.contains(&name.as_str())) {
            return Ok(false);
        }
        let (Some(value), None) = (fields.get("value"), fields.get("deleted")) else {
            return Ok(!fields.contains_key("value") && fields.get("deleted") == Some(&Value::Bool(true)));
        };
        let has_envelopes = *self.has_envelopes.get_or_insert(value.is_object());
        if has_envelopes && !value.is_object() {
            let error = "`value` is not an object, but earlier records hold their document there";
            return Err(Problem::new(error, "to store whole records, pass --key key (?key=key)"));
        }
        Ok(has_envelopes)
    }

    fn on_envelope(&mut self, line: u64, mut fields: Map<String, Value>) -> Result<Entry, Problem> {
        let text = |name| fields.get(name).and_then(Value::as_str);
        let scope = text("zone").map_or(Scope::Global, |zone| Scope::Zone(zone.into()));
        let source = text("collection").map(|collection| (scope, collection.to_owned()));
        let value = fields.remove("value");
        let Entry { key, .. } = KeyField::Named("key".to_owned()).entry(line, fields)?;
        if let Some(source) = &source
            && !self.allows_several_collections
            && self.first_source.get_or_insert_with(|| source.clone()) != source
        {
            let hint = "import several collections with `knot doc import`, without --collection and --zone";
            return Err(Problem::new("the record belongs to another collection than the first", hint));
        }
        Ok(Entry { source, key, value })
    }
}
