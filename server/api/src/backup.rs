//! Restoring saved values into a running server. `POST /api/backup` has no JSON: it streams a binary file.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The body of `POST /api/restore`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RestoreRequest {
    /// At most 1,000 documents.
    pub documents: Vec<SavedDocument>,
}

/// A document to write or delete. It needs either `value` or `delete`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SavedDocument {
    /// The zone of a zone document. Omit it for a global document.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The document's collection.
    pub collection: String,
    /// The document's key.
    pub key: String,
    /// The value to write.
    #[serde(default, deserialize_with = "crate::ExactValue::optional_object")]
    #[schemars(!default)]
    pub value: Option<Map<String, Value>>,
    /// Delete the document.
    #[serde(default)]
    pub delete: bool,
    /// The document's time to live, such as `30s`. Without it, the document does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
}

/// The response of `POST /api/restore`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct RestoreOutcome {
    /// Documents whose value changed.
    pub changed: usize,
    /// One message for each document that the server could not write.
    pub failed: Vec<String>,
    /// Tokens that were not restored, because the cluster has revoked them.
    pub skipped: Vec<String>,
}
