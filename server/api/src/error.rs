//! The body of every error response.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use crate::evolution::present;

/// An error message and a suggested fix.
// `error` and `hint` are for people, and may be reworded. Programs use the status and the other fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Error")]
#[non_exhaustive]
pub struct ErrorBody {
    /// With 401: whether the request lacked valid credentials, or had a wrong password in its body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "auth_schema")]
    pub auth: Option<AuthFailure>,
    /// With 409 and 503: the write was refused for its Knot-Base header, and had no effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "base_schema")]
    pub base: Option<BaseRefusal>,
    /// With 400 and 503: the request was refused for its Knot-Causal header, and had no effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "causal_schema")]
    pub causal: Option<CausalRefusal>,
    /// What went wrong.
    pub error: String,
    /// With 410 and 412: the document's current ETag, or null if it does not exist.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub etag: Option<Option<String>>,
    /// With 422: the JSON Pointer of the field that breaks the collection's schema. Empty for the whole document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub field: Option<String>,
    /// What the user can do about it.
    #[serde(default)]
    #[schemars(!default)]
    pub hint: String,
    /// With 409: the quota that the write would exceed, `documents`, `bytes` or `history`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub quota: Option<String>,
    /// With 421: servers of the zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub urls: Option<Vec<String>>,
    /// With 401: the session belongs to a deleted user, so no login will follow. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub user_deleted: bool,
}

/// Why a server answered 401.
// serde needs `Unknown` last. The explicit numbers keep those of the released variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AuthFailure {
    /// The token or session is missing, invalid or expired.
    Required,
    /// The name or password in the request's body is wrong.
    WrongPassword,
    /// The server has not met its cluster yet, so another server may accept the token.
    Joining,
    /// The password is right. Repeat the request with the code of the user's second factor.
    CodeRequired = 4,
    /// The code is wrong, used or expired.
    WrongCode,
    /// The password is right, but the user must first set up a second factor.
    FactorRequired,
    /// A reason that a later release has added.
    #[serde(other)]
    Unknown = 3,
}

/// Why a server refused a request for its causal token. The request has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CausalRefusal {
    /// The token is malformed, or from another cluster.
    Invalid,
    /// The token's writes did not arrive in time.
    Behind,
    /// Too many requests are waiting for writes.
    Busy,
    /// A reason that a later release has added.
    #[serde(other)]
    Unknown,
}

/// Why a server refused a write for its base. The write has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BaseRefusal {
    /// The version may still arrive. Retry, or use another server.
    Behind,
    /// The version is trimmed or purged.
    Gone,
    /// The write is a delete, and loses against an edit that its base lacks.
    Edited,
    /// A reason that a later release has added.
    #[serde(other)]
    Unknown,
}

impl ErrorBody {
    /// A body without the optional fields.
    #[must_use]
    pub fn new(error: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { error: error.into(), hint: hint.into(), ..Self::default() }
    }

    /// Like the field `auth`, but also for releases that do not send it.
    #[must_use]
    pub fn auth_failure(&self) -> Option<AuthFailure> {
        self.auth.or_else(|| auth_failure_of_earlier_release(&self.error))
    }
}

/// Releases without the field `auth` differ only in their message. No other code may match a message.
fn auth_failure_of_earlier_release(message: &str) -> Option<AuthFailure> {
    match message {
        "authentication required" => Some(AuthFailure::Required),
        "wrong name or password" => Some(AuthFailure::WrongPassword),
        _ => None,
    }
}

/// Lists the values that a server sends. A derived schema would also list `Unknown`.
fn auth_schema(_: &mut SchemaGenerator) -> Schema {
    use AuthFailure::{CodeRequired, FactorRequired, Joining, Required, WrongCode, WrongPassword};
    json_schema!({"enum": [Required, WrongPassword, Joining, CodeRequired, WrongCode, FactorRequired]})
}

/// Lists the values that a server sends, which excludes `Unknown`.
fn causal_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"enum": [CausalRefusal::Invalid, CausalRefusal::Behind, CausalRefusal::Busy]})
}

/// Lists the values that a server sends, which excludes `Unknown`.
fn base_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"enum": [BaseRefusal::Behind, BaseRefusal::Gone, BaseRefusal::Edited]})
}
