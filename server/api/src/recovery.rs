//! Unplaced edits and damaged documents: two lists of one server that an operator resolves.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A page of `GET /api/cluster/unplaced` or `GET /api/cluster/damaged`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "{T}s")]
#[non_exhaustive]
pub struct EntryPage<T> {
    /// The entries, oldest first.
    pub data: Vec<T>,
    /// The `after` value for the next page, or null.
    pub next: Option<u64>,
}

/// Edits based on trimmed history that could not be merged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "UnplacedRow")]
#[non_exhaustive]
pub struct UnplacedEntry {
    /// Identifies the entry on this server.
    pub number: u64,
    /// The document, such as `global/users/ann`.
    pub document: String,
    /// `pending`, `deleted` or `conflict`.
    pub reason: String,
    /// Human-readable reason.
    pub explanation: String,
    /// JSON pointers; empty for the whole document. Null if the caller may not read the collection.
    pub fields: Option<Vec<String>>,
    /// The time of the last edit, by its author's clock.
    pub modified: String,
}

/// The response of `GET /api/cluster/unplaced/{number}`: an unplaced edit with its value.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct UnplacedValue {
    /// The fields that the list shows.
    #[serde(flatten)]
    pub entry: UnplacedEntry,
    /// This server's former version. Null for a deletion.
    #[serde(deserialize_with = "crate::ExactValue::optional")]
    pub value: Option<Value>,
}

/// A document that failed verification.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "DamagedRow")]
#[non_exhaustive]
pub struct DamagedEntry {
    /// Identifies the entry on this server.
    pub number: u64,
    /// Null if the name is lost too.
    pub document: Option<String>,
    /// `healing` while the server fetches it from its peers, `lost` if no peer has the changes.
    pub state: String,
    /// Damaged changes, including their dependents.
    pub changes: u32,
    /// `damaged`; `doubtful` if the document is intact, but a lost commit may have changed it; or `lost_commits` for the
    /// unknown documents that only such commits held. Releases before 0.1.2 omit it.
    pub kind: String,
}

/// The response to applying or dismissing one entry, which has left the list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Dismissed")]
#[non_exhaustive]
pub struct ResolvedEntry {
    /// The entry's number.
    pub number: u64,
    /// The entry's document. Null if the name is lost.
    pub document: Option<String>,
}

/// The response to applying or dismissing all entries.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Resolved")]
#[non_exhaustive]
pub struct ResolvedEntries {
    /// Entries that have left the list.
    pub resolved: u64,
    /// Entries that stay in the list.
    pub skipped: u64,
    /// Why the first 100 of these were skipped.
    pub errors: Vec<SkippedEntry>,
}

/// An entry that could not be applied or dismissed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct SkippedEntry {
    /// The entry's number.
    pub number: u64,
    /// The entry's document.
    pub document: String,
    /// Why the entry stays in the list.
    pub error: String,
}

/// The query of `GET /api/cluster/unplaced` and `GET /api/cluster/damaged`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct EntriesQuery {
    /// The `next` of the previous page.
    #[serde(default)]
    #[schemars(range(max = u64::MAX))]
    pub after: u64,
}
