//! The documents that break their collection's JSON Schema. `docs/develop/schemas.md` describes schemas.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The query of `GET /api/collections/{collection}/invalid`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct InvalidQuery {
    /// Checks the documents of this zone instead of the global ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The `next` of the previous page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// The most documents on a page; 100 by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = crate::documents::PAGE_ROWS_MAX))]
    pub limit: Option<usize>,
}

/// The response of `GET /api/collections/{collection}/invalid`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct InvalidPage {
    /// In key order. It can be empty although more pages follow.
    pub data: Vec<InvalidDocument>,
    /// Pass it as `after`. Null on the last page.
    pub next: Option<String>,
}

/// A document, with its first violation of the schema.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct InvalidDocument {
    /// The document's key.
    pub key: String,
    /// The state that the server has checked.
    pub etag: String,
    /// The JSON Pointer of the field. Empty for the whole document.
    pub field: String,
    /// What is wrong. The wording may change.
    pub error: String,
}
