//! Quarantined changes: invalid changes that every server stores and none applies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `GET /api/cluster/quarantine`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "QuarantineList")]
#[non_exhaustive]
pub struct QuarantineList<C = QuarantinedChange> {
    /// The quarantined changes of the first 100 documents.
    pub data: Vec<C>,
    /// All quarantined changes, including those beyond the list.
    pub total: u64,
}

/// A change in quarantine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct QuarantinedChange {
    /// The document, such as `global/users/ann`.
    pub document: String,
    /// The name of the server that wrote the change, if known.
    pub by: Option<String>,
    /// The change's hash, in hexadecimal.
    pub hash: String,
    /// The hashes of its parent changes.
    pub deps: Vec<String>,
    /// The id of the server that wrote the change.
    pub node: String,
    /// The user who made the edit, if the change names one.
    pub editor: Option<String>,
    /// The Automerge actor, in hexadecimal.
    pub actor: String,
    /// The change's number among those of its actor.
    pub seq: u64,
    /// Unix milliseconds, by the author's clock.
    pub time: i64,
    /// `edit` or `delete`.
    pub kind: String,
    /// The size of the encoded change.
    pub bytes: usize,
    /// Why the change is not applied.
    pub quarantine: Option<String>,
    /// Whether an operator has dropped the change. The list omits such changes.
    pub dropped: bool,
}

/// The body of `POST /api/cluster/quarantine/release` and `POST /api/cluster/quarantine/drop`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Asked2")]
#[non_exhaustive]
pub struct ReviewRequest {
    /// The document, such as `global/users/ann` or `zone:au/users/ann`.
    pub document: String,
    /// A hash, or a prefix of at least four digits. A release without it covers all changes of the document.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
}

/// The response of `POST /api/cluster/quarantine/release`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct ReleaseOutcome {
    /// The changes that the server validated again.
    pub data: Vec<RevalidatedChange>,
    /// The full name of the document.
    pub document: String,
}

/// The result of validating a change again.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct RevalidatedChange {
    /// The change's hash.
    pub hash: String,
    /// Why the change stays in quarantine. Null if the server applied it.
    pub quarantine: Option<String>,
}

/// The response of `POST /api/cluster/quarantine/drop`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct DropOutcome {
    /// The full name of the document.
    pub document: String,
    /// The full hash of the change.
    pub hash: String,
    /// Always `dropped`.
    pub status: String,
}
