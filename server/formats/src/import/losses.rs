//! Notices what the export of another database lacks, and what an import leaves behind or keeps in a foreign form.
//!
//! A *loss* is one kind of such data, such as an attachment of CouchDB or a lease of etcd. Each kind gets one warning,
//! however many records have it.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::foreign::Database;
use super::mongo;

/// The losses found so far, by the text that describes their kind.
#[derive(Debug, Default)]
pub(super) struct Losses(BTreeMap<&'static str, Occurrences>);

/// The records that have one kind of loss.
#[derive(Debug)]
struct Occurrences {
    /// The line of the first record.
    line: u64,
    /// What the loss affects in that record. It is the subject of the warning.
    example: String,
    records: u64,
}

/// Whether the pages of an export hold all records of their database.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// The latest page of etcd says that more keys follow.
    has_more: bool,
    /// The number of rows that CouchDB has.
    total: u64,
    /// The index of the next row among all rows of CouchDB.
    position: u64,
    /// The pages so far hold this many of the first rows, without a gap.
    covered: u64,
}

impl Losses {
    pub(super) fn handle_document(&mut self, line: u64, fields: &Map<String, Value>) {
        if let Some(Value::Object(attachments)) = fields.get("_attachments")
            && let Some((name, _)) = attachments.iter().find(|(_, attachment)| attachment["stub"] == true)
        {
            let loss =
                "has no content in the export, so only its description is imported; export with `attachments=true`";
            self.count(line, loss, || format!("the attachment `{name:.100}`"));
        }

        if fields.contains_key("_rev") && fields.contains_key("_conflicts") {
            let loss = "has conflicts in CouchDB, and only its winning revision is imported; resolve them there first";
            self.count(line, loss, || "the document".to_owned());
        }

        let mut values = fields.iter().filter(|(name, _)| *name != "_id");
        if let Some((name, number)) = values.find_map(|(name, value)| Some((name, mongo::typed_number(value)?))) {
            let loss = "stays an object, which queries do not compare as a number; export with `--jsonFormat=relaxed`, and convert decimals first";
            self.count(line, loss, || format!("{:.60} in `{name:.100}`", number.to_string()));
        }
    }

    /// Takes a record before it is unwrapped.
    pub(super) fn handle_foreign(&mut self, line: u64, database: Database, record: &Map<String, Value>) {
        if database == Database::Etcd && record.get("lease").is_some_and(|lease| *lease != 0) {
            self.count(line, "is dropped, so the document does not expire with it", || "etcd's lease".to_owned());
        }
    }

    /// Takes a record whose key the import has chosen by itself.
    pub(super) fn handle_guessed_key(&mut self, line: u64, key: &str, document: &Value) {
        if mongo::identifier(&document["_id"]).is_some_and(|id| id.is_string() && id != key) {
            let loss = "is from the field `key` or `id`, not from MongoDB's `_id`; choose one with --key";
            self.count(line, loss, || format!("the key \"{key:.100}\""));
        }
    }

    pub(super) fn take_warnings(&mut self) -> impl Iterator<Item = String> + use<> {
        std::mem::take(&mut self.0).into_iter().map(|(loss, Occurrences { line, example, records })| match records {
            1 => format!("line {line}: {example} {loss}"),
            _ => format!("line {line}, first of {records} such records: {example} {loss}"),
        })
    }

    fn count(&mut self, line: u64, loss: &'static str, example: impl FnOnce() -> String) {
        let occurrences = self.0.entry(loss).or_insert_with(|| Occurrences { line, example: example(), records: 0 });
        occurrences.records += 1;
    }
}

impl Coverage {
    /// Takes the fields before the records of a page.
    pub(super) fn handle_head(&mut self, fields: &Value) {
        self.has_more = false;
        self.position = fields["offset"].as_u64().unwrap_or(self.covered);
        self.handle_tail(fields);
    }

    pub(super) fn handle_record(&mut self) {
        if self.position == self.covered {
            self.covered += 1;
        }
        self.position = self.position.saturating_add(1);
    }

    /// Takes the fields after the records of a page. The same fields may also precede them.
    pub(super) fn handle_tail(&mut self, fields: &Value) {
        self.has_more |= fields["more"] == true;
        self.total = fields["total_rows"].as_u64().unwrap_or(self.total);
    }

    pub(super) fn warning(self) -> Option<String> {
        let Self { has_more, total, covered, .. } = self;
        if has_more {
            return Some("the export says that etcd has more keys: export without --limit".to_owned());
        }
        if covered >= total {
            return None;
        }
        Some(format!(
            "the export says that CouchDB has {total} rows, but does not continue with row {}: export without `limit`, `skip` and key ranges, or import the other pages too",
            covered + 1
        ))
    }
}
