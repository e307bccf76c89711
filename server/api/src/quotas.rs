//! The use of quotas. `docs/develop/quotas.md` describes them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The query of `GET /api/quotas`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct QuotasQuery {
    /// Another user, which requires Manage Users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_id: Option<String>,
}

/// The response of `GET /api/quotas`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct QuotaList {
    /// One entry for each grant of the user's roles that has a quota.
    pub data: Vec<QuotaInfo>,
}

/// A quota, and what counts against it in the global scope and in this server's zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct QuotaInfo {
    /// A name, or the start of names followed by `*`.
    pub collection: String,
    /// The start of the keys, with the user's id filled in.
    pub prefix: String,
    /// The documents that exist.
    pub documents: u64,
    /// Null if their number is unlimited.
    pub max_documents: Option<u64>,
    /// The bytes of their keys, and of their values as compact JSON.
    pub bytes: u64,
    /// Null if their size is unlimited.
    pub max_bytes: Option<u64>,
    /// The old versions and deleted documents, and the records that the user has caused, such as tokens and shares.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub history_bytes: Option<u64>,
    /// Beyond this, the server takes only deletes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub max_history_bytes: Option<u64>,
}
