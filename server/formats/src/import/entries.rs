//! Turns each *record*, a row or JSON value of the input, into an *entry*: a key, and the document to write there.
//!
//! The first record that shows the input's form, or its key field, decides that for all later records.
//!
//! A record takes one of three forms:
//!
//! | Form | Example | Document |
//! |---|---|---|
//! | plain | `{"id": "ann", "age": 3}` | the whole record |
//! | an *envelope*, as knot exports it | `{"key": "ann", "value": {"age": 3}}` | its `value` |
//! | *foreign*, from another database | `{"key": "YW5u", "value": "e30=", "mod_revision": 7}` | see `foreign` |

use knot_engine::documents::Scope;
use serde_json::{Map, Value};

use super::envelope::EnvelopeForm;
use super::foreign::{BINARY_FIELD, Database, Resemblance};
use super::input::Problem;
use super::keys::{DuplicateKeys, KeyField};
use super::losses::Losses;
use super::{Entry, Options};

/// The fields of `knot doc export`, `get` and `list`.
const ENVELOPE_FIELDS: [&str; 7] = ["key", "value", "deleted", "collection", "zone", "etag", "modified"];

/// What contains a record.
#[derive(Clone, Copy, Debug)]
pub(super) enum Container<'a> {
    /// A CSV file, with the name of its key column.
    Table(Option<&'a str>),
    /// JSON Lines, an array, or objects one after another.
    Sequence,
    /// The *wrapper* of another database's export: an object such as `{"rows": [...]}`.
    Export(Database),
}

/// Converts the records of one import, and remembers what the earlier ones have decided.
#[derive(Debug)]
pub(super) struct Entries {
    key_field: KeyField,
    allows_several_collections: bool,
    /// The collection of the first envelope that names one.
    first_source: Option<(Scope, String)>,
    /// What the first record outside a wrapper looks like.
    resemblance: Option<Resemblance>,
    /// Whether a record of `key` and `value` wraps its document, or is one.
    has_envelopes: Option<bool>,
    /// The form of the last envelope.
    envelope_form: Option<EnvelopeForm>,
    has_binary_values: bool,
    duplicate_keys: DuplicateKeys,
    /// Collects warnings about data of another database that the import cannot carry over.
    losses: Losses,
    /// The warnings that the parser has not taken yet. There are at most 18.
    pub(super) warnings: Vec<String>,
}

impl Entries {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            key_field: KeyField::new(options),
            allows_several_collections: options.allows_several_collections,
            first_source: None,
            resemblance: None,
            has_envelopes: None,
            envelope_form: None,
            has_binary_values: false,
            duplicate_keys: DuplicateKeys::default(),
            losses: Losses::default(),
            warnings: Vec::new(),
        }
    }

    pub(super) fn handle_record(&mut self, line: u64, value: Value, within: Container<'_>) -> Result<Entry, Problem> {
        let Value::Object(fields) = value else {
            return Err(Problem::new("the record is not a JSON object", "write one object for each document"));
        };

        let entry = match within {
            Container::Export(database) => self.on_foreign(line, database, fields),
            Container::Table(Some(name)) => KeyField::Named(name.to_owned()).entry(line, fields),
            Container::Table(None) => self.key_field.entry(line, fields),
            Container::Sequence if self.key_field.is_chosen() => self.key_field.entry(line, fields),
            Container::Sequence => match self.database_of(&fields)? {
                Some(database) => self.on_foreign(line, database, fields),
                None if self.is_envelope(&fields)? => self.on_envelope(line, fields),
                None => self.on_plain(line, fields),
            },
        }?;

        // Only knot's own exports name a source, and importing those loses nothing.
        if let Entry { source: None, value: Some(Value::Object(fields)), .. } = &entry {
            self.losses.handle_document(line, fields);
        }
        self.warnings.extend(self.duplicate_keys.handle_entry(line, entry.source.as_ref(), &entry.key));
        Ok(entry)
    }

    /// Takes a line as a record, if it has the form of the last envelope. Returns its key and the document's text.
    pub(super) fn handle_line<'a>(&mut self, line: u64, text: &'a [u8]) -> Option<(&'a str, &'a [u8])> {
        let form = self.envelope_form.as_ref()?;
        let (key, value) = form.split(text)?;
        if let Some(warning) = self.duplicate_keys.handle_entry(line, form.source.as_ref(), key) {
            self.warnings.push(warning);
        }
        Some((key, value))
    }

    /// The collection that the last envelope has named.
    pub(super) fn envelope_source(&self) -> Option<&(Scope, String)> {
        self.envelope_form.as_ref()?.source.as_ref()
    }

    pub(super) fn handle_end(&mut self) {
        self.warnings.extend(self.duplicate_keys.handle_end());
        self.warnings.extend(self.losses.take_warnings());
    }

    /// The database that has exported this record, or `None` for ordinary data. The record must agree with the first.
    /// If the first record almost has the form of an export, the format is in doubt, and all records fail.
    fn database_of(&mut self, fields: &Map<String, Value>) -> Result<Option<Database>, Problem> {
        let resemblance = Resemblance::from_record(fields);
        let is_first = self.resemblance.is_none();
        let first_record: &Resemblance = self.resemblance.get_or_insert_with(|| resemblance.clone());

        let error = match (first_record, &resemblance) {
            (Resemblance::Plain, Resemblance::Plain | Resemblance::Near(..)) => return Ok(None),
            (Resemblance::Exact(first), Resemblance::Exact(database)) if first == database => {
                return Ok(Some(*database));
            }
            (Resemblance::Near(database, flaw), _) if !is_first => {
                format!("the first record resembles {}, but {flaw}", database.name())
            }
            (Resemblance::Near(database, flaw), _) | (Resemblance::Exact(_), Resemblance::Near(database, flaw)) => {
                format!("the record resembles {}, but {flaw}", database.name())
            }
            (Resemblance::Plain, Resemblance::Exact(database)) => {
                format!("the record is from {}, but the first is not", database.name())
            }
            (Resemblance::Exact(database), _) => {
                format!("the first record is from {}, but this one is not", database.name())
            }
        };
        Err(Problem::new(
            error,
            "import the unchanged export, or store the records as they are with --key key (?key=key)",
        ))
    }

    fn on_plain(&mut self, line: u64, fields: Map<String, Value>) -> Result<Entry, Problem> {
        let entry = self.key_field.entry(line, fields)?;
        if let Some(document) = &entry.value {
            self.losses.handle_guessed_key(line, &entry.key, document);
        }
        Ok(entry)
    }

    fn on_foreign(&mut self, line: u64, database: Database, record: Map<String, Value>) -> Result<Entry, Problem> {
        self.losses.handle_foreign(line, database, &record);
        let (key, fields) = database.unpack(record)?;

        let is_binary = database != Database::CouchDb && fields.contains_key(BINARY_FIELD);
        if is_binary && !self.has_binary_values {
            self.has_binary_values = true;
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

        let value = match (fields.get("value"), fields.get("deleted")) {
            (Some(value), None) => value,
            // The envelope of a deleted document has no value.
            (None, Some(Value::Bool(true))) => return Ok(true),
            _ => return Ok(false),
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
        // The envelope of a delete does not decide whether later records wrap their documents.
        let is_new_form = self.envelope_form.as_ref().is_none_or(|form| form.source != source);
        if value.is_some() && is_new_form {
            self.envelope_form = Some(EnvelopeForm::new(source.clone()));
        }
        Ok(Entry { source, key, value })
    }
}
