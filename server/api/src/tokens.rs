//! API tokens.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::SecretText;
use crate::grants::{GrantInfo, GrantRequest};

/// One element of the response of `GET /api/tokens`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct TokenInfo {
    /// The token's digest. Not a credential.
    pub token_id: String,
    /// The name that its user gave it.
    pub name: String,
    /// What the token is limited to. Empty if scopes do not limit it.
    pub scopes: BTreeSet<String>,
    /// The documents that the token is limited to. Null if grants do not limit it.
    pub grants: Option<Vec<GrantInfo>>,
    /// When the token was created.
    pub created_at: String,
    /// Expiry time. If null, the token expires after two weeks without use.
    pub expires_after: Option<String>,
    /// Accurate to one hour.
    pub last_used: Option<String>,
    /// Whether the current password can reveal the token.
    pub revealable: bool,
    /// For `If-Match`.
    pub etag: String,
}

/// The body of `POST /api/tokens`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TokenRequest {
    /// A name to recognize the token by.
    pub name: String,
    /// `read`, `leaf` or `documents:<collection>`. Empty grants all your permissions.
    #[serde(default)]
    pub scopes: BTreeSet<String>,
    /// Limits the token to documents, and to those that both you and these grants allow. An empty list allows none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grants: Option<Vec<GrantRequest>>,
    /// Lifetime in seconds. Unlimited by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in_s: Option<u32>,
    /// Your password, to store the token encrypted and reveal it later. Requires `reveal_tokens`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<SecretText>,
}

/// The response of `POST /api/tokens`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct TokenCreated {
    /// Always true.
    pub status: bool,
    /// The id of the new token.
    pub token_id: String,
    /// Returned only once.
    pub token: SecretText,
    /// What a leaf needs as `tls.cluster_pin` to trust the cluster's own certificates. Omitted without TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_pin: Option<String>,
}

/// The body of `PUT /api/tokens/{token_id}`. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TokenUpdate {
    /// The new name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The new scopes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scopes: Option<BTreeSet<String>>,
    /// The new grants. Once a token has grants, they always limit it: an empty list allows no document.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grants: Option<Vec<GrantRequest>>,
    /// Grants to add. Unlike `grants`, this cannot undo a concurrent removal of another grant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub add_grants: Vec<GrantRequest>,
    /// Grants to remove. Each names a present grant by its collection, prefix and access.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remove_grants: Vec<GrantRequest>,
}

/// The body of `POST /api/tokens/{token_id}/reveal`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "struct Reveal")]
#[schemars(rename = "Reveal")]
#[non_exhaustive]
pub struct RevealRequest {
    /// Your password.
    pub password: SecretText,
}

/// The response of `POST /api/tokens/{token_id}/reveal`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct TokenRevealed {
    /// The token's id.
    pub token_id: String,
    /// The bearer token.
    pub token: SecretText,
}
