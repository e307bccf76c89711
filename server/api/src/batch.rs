//! Several writes of single documents in one request, `POST /api/batch/{collection}`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::documents::{REPLICAS_MAX, WriteResult};
use crate::error::ErrorBody;

/// The most writes in one batch.
pub const WRITES_MAX: usize = 128;

/// The options of every write in a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BatchQuery {
    /// Number of peers that must persist each write.
    #[schemars(range(max = REPLICAS_MAX))]
    pub w: Option<usize>,
    /// Replication timeout in milliseconds.
    #[schemars(range(max = 60_000))]
    pub timeout: Option<u64>,
}

/// Writes of one collection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BatchRequest<W = BatchWrite> {
    /// The server runs them concurrently, in no particular order, unless a write has the base `previous`.
    #[schemars(length(max = WRITES_MAX))]
    pub writes: Vec<W>,
}

/// One PUT, PATCH or DELETE of a document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BatchWrite<B = Value> {
    /// The document's key, without percent-encoding.
    pub key: String,
    /// The request that this write stands for.
    pub kind: WriteKind,
    /// The body of that request. A delete has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub body: Option<B>,
    /// Its header Knot-Base. `previous` stands for the `base` in the answer to the write before, which has the same key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
    /// Its header Idempotency-Key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idempotency_key: Option<String>,
}

/// The method and media type of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum WriteKind {
    /// A PUT.
    #[default]
    Put,
    /// A PATCH with a merge patch.
    Merge,
    /// A PATCH with a JSON Patch.
    Patch,
    /// A PATCH with an increment.
    Increment,
    /// A DELETE.
    Delete,
}

/// The response to a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BatchResponse {
    /// One for each write, in the order of the request.
    pub answers: Vec<BatchAnswer>,
    /// With `w`: the number of other servers that could hold the writes, whether they are reachable or not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas_max: Option<usize>,
}

/// The response that one write would have got by itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct BatchAnswer {
    /// The HTTP status.
    pub status: u16,
    /// The body, if the write has succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<WriteResult>,
    /// The body, if the write has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ErrorBody>,
    /// A causal token that covers only this write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub causal: Option<String>,
}
