//! Grants, which give roles and tokens a part of the documents. `docs/develop/grants.md` describes them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::evolution::open_enum;

/// A grant in a request: access to the documents of a collection whose keys start with a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GrantRequest {
    /// A name, or the start of names followed by `*`. It never matches a system collection.
    pub collection: String,
    /// The start of the keys, in which `{user_id}` stands for the caller's id. All keys by default.
    #[serde(default)]
    pub prefix: String,
    /// `read`, or `write`, which includes reading.
    pub access: GrantAccess,
    /// Lets the users of a role share these documents with other users.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub share: bool,
    /// The most documents under this grant of a role. Omitted if unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_documents: Option<u64>,
    /// The most bytes of their keys and JSON values. Omitted if unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
}

/// A grant in a response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct GrantInfo {
    /// A name, or the start of names followed by `*`.
    pub collection: String,
    /// The start of the keys, in which `{user_id}` stands for the caller's id. Empty for all keys.
    pub prefix: String,
    /// `read`, or `write`, which includes reading.
    pub access: GrantAccess,
    /// Whether the users of the role may share these documents. Omitted if not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub share: bool,
    /// The most documents under this grant of a role. Omitted if unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_documents: Option<u64>,
    /// The most bytes of their keys and JSON values. Omitted if unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
}

open_enum! {
    /// What a grant allows.
    pub enum GrantAccess {
        /// Reading documents, with their history and conflicts.
        Read = "read",
        /// Reading, creating, changing and deleting documents.
        Write = "write",
    }
}
