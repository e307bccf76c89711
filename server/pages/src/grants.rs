//! The rows of a form that edit grants. A form holds each grant in its text form, so that edits merge by grant.
//!
//! An example of that text is `write+documents=100:notes/ann-`: the access, optional quotas, the collection and an
//! optional key prefix.

use knot_domain::accounts::{Grant, Grants, Refusal};

use super::form::Fields;

/// The number of empty rows for new grants. Saving the form gives more.
const BLANK_ROWS: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct GrantRow {
    pub(crate) access: String,
    pub(crate) collection: String,
    pub(crate) prefix: String,
    pub(crate) documents: String,
    pub(crate) bytes: String,
}

impl GrantRow {
    /// Splits a grant's text without validating it, so that the form can show invalid input again.
    fn from_text(text: &str) -> Self {
        let (access, rest) = text.split_once(':').unwrap_or_default();
        let (collection, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let (access, bytes) = access.split_once("+bytes=").unwrap_or((access, ""));
        let (access, documents) = access.split_once("+documents=").unwrap_or((access, ""));
        Self {
            access: access.to_owned(),
            collection: collection.to_owned(),
            prefix: prefix.to_owned(),
            documents: documents.to_owned(),
            bytes: bytes.to_owned(),
        }
    }
}

/// The submitted grants, which may be invalid. Prefixes are not trimmed: that would widen them.
pub(crate) fn submitted(fields: &Fields) -> Vec<String> {
    let targets = fields.list("grant_collection").into_iter().zip(fields.list("grant_prefix"));
    let document_limits = fields.list("grant_documents");
    let byte_limits = fields.list("grant_bytes");

    let mut grants = Vec::new();
    for (row, ((collection, prefix), access)) in targets.zip(fields.list("grant_access")).enumerate() {
        let collection = collection.trim();
        let is_blank = collection.is_empty() && prefix.is_empty();
        if is_blank || access == "remove" {
            continue;
        }

        let documents = quota_text("documents", document_limits.get(row).copied());
        let bytes = quota_text("bytes", byte_limits.get(row).copied());
        let slash = if prefix.is_empty() { "" } else { "/" };
        grants.push(canonical(format!("{access}{documents}{bytes}:{collection}{slash}{prefix}")));
    }
    grants
}

fn quota_text(name: &str, limit: Option<&str>) -> String {
    let limit = limit.unwrap_or_default().trim();
    if limit.is_empty() { String::new() } else { format!("+{name}={limit}") }
}

/// Normalizes a valid grant, because edits merge by text and a size has several spellings.
fn canonical(text: String) -> String {
    match text.parse::<Grant>() {
        Ok(grant) => grant.to_string(),
        Err(_) => text,
    }
}

pub(crate) fn parse(texts: &[String]) -> Result<Grants, Refusal> {
    texts.iter().map(|text| text.parse()).collect()
}

/// A row for each grant, followed by the blank rows.
pub(crate) fn rows(texts: &[String]) -> Vec<GrantRow> {
    let blank = std::iter::repeat_with(GrantRow::default).take(BLANK_ROWS);
    texts.iter().map(|text| GrantRow::from_text(text)).chain(blank).collect()
}
