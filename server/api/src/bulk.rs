//! Bulk writes, `POST /api/documents/{collection}`.
//!
//! The response is JSON Lines: one [`RecordResult`] for each record, then one [`BulkSummary`].

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::documents::REPLICAS_MAX;

/// The media type of the response, and of a request that consists of [`BulkRecord`]s.
pub const JSON_LINES: &str = "application/x-ndjson";
/// With this media type in `Accept`, a list has the lines of an export, followed by a page without documents.
#[doc(hidden)]
pub const EXPORT_LINES: &str = "application/vnd.knot.export+jsonl";

/// Bulk write options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BulkQuery {
    /// The field that holds the key, or a path to it.
    pub key: Option<String>,
    /// Derive keys from the content.
    #[serde(default)]
    pub generate_keys: bool,
    /// Comma-separated CSV columns that stay text.
    pub text: Option<String>,
    /// The decimal separator in CSV.
    #[schemars(with = "Option<String>", extend("enum" = ["point", "comma"]))]
    pub decimal: Option<DecimalSeparator>,
    /// What happens to existing documents; `replace` by default.
    #[schemars(with = "Option<String>", extend("enum" = ["replace", "create", "merge"]))]
    pub mode: Option<BulkMode>,
    /// Check and count without writing.
    #[serde(default)]
    pub dry_run: bool,
    /// Omit the results of records that did not fail.
    #[serde(default)]
    pub errors_only: bool,
    /// Number of peers that must persist each edit.
    #[schemars(range(max = REPLICAS_MAX))]
    pub w: Option<usize>,
    /// Replication timeout in milliseconds.
    #[schemars(range(max = 60_000))]
    pub timeout: Option<u64>,
    /// The time to live of each written document, such as `30s`, or `never`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
}

/// What a bulk write does to an existing document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum BulkMode {
    /// Replaces it.
    Replace,
    /// Leaves it as it is.
    Create,
    /// Applies the record as a merge patch.
    Merge,
}

/// How CSV cells write a fraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum DecimalSeparator {
    /// `1.5`
    Point,
    /// `1,5`
    Comma,
}

/// One line of a request, with the key beside the document.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BulkRecord<T = Value> {
    /// The document's key.
    pub key: String,
    /// The document to write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<T>,
    /// Deletes the document.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
}

/// What became of one record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RecordResult {
    /// The line of the request where the record begins, from 1.
    pub line: u64,
    /// The record's position in the request, from 0.
    pub index: u64,
    /// Omitted if the record names no valid key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The HTTP status of the same write as a single request.
    pub status: u16,
    /// The document's new state. Omitted in a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
    /// Why the record failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// What the user can do about the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

/// The last line of the response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BulkSummary {
    /// False if the server stopped before the end of the request.
    pub done: bool,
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
    /// Remarks about the input, for people.
    pub warnings: Vec<String>,
    /// The causal token. The header's token lacks the later records if the response began early.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub causal: Option<String>,
    /// Why the server stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// What the user can do about the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl<T> BulkRecord<T> {
    /// Writes `value`, or deletes the document if there is none.
    #[must_use]
    pub fn new(key: String, value: Option<T>) -> Self {
        Self { key, deleted: value.is_none(), value }
    }
}

/// Parses a whole response. Fails if a line is malformed or the summary is missing.
pub fn parse_response(body: &[u8]) -> serde_json::Result<(Vec<RecordResult>, BulkSummary)> {
    let mut lines = body.trim_ascii_end().split(|byte| *byte == b'\n');
    let summary = serde_json::from_slice(lines.next_back().unwrap_or_default())?;
    let results = lines.map(serde_json::from_slice).collect::<Result<_, _>>()?;
    Ok((results, summary))
}
