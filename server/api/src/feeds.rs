//! Several [change feeds](crate::changes) on one connection, `POST /api/feeds`.
//!
//! The response is one stream of server-sent events. The event `feed` says to which feed the events after it belong.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::changes::ChangesQuery;
use crate::error::ErrorBody;

/// The most feeds on one connection.
pub const FEEDS_MAX: usize = 256;
/// The most stored documents that one request can list, in all its feeds together.
pub const STORED_MAX: usize = 100_000;

/// The feeds of one connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FeedsRequest {
    /// The events name each feed by its index here.
    #[schemars(length(min = 1, max = FEEDS_MAX))]
    pub feeds: Vec<RequestedFeed>,
    /// The zone of the stored documents, unless they are global. A server of another zone answers 421.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// One feed of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RequestedFeed {
    /// The parameters of `GET /api/changes`.
    pub query: ChangesQuery,
    /// Refuses the feed with 410 if it cannot resume at `since`, instead of sending `reset` and a full snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub resume_only: bool,
    /// The documents that the reader has already. The snapshot leaves out those that are unchanged. It needs
    /// `collection`, and excludes `since` and `limit`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(!skip_serializing_if)]
    pub stored: Vec<StoredVersion>,
}

/// A version of a document that the reader of a feed has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct StoredVersion {
    /// The document's key.
    pub key: String,
    /// The document's state.
    pub etag: String,
}

/// The data of the event `feed`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FeedSwitch {
    /// The index of the feed to which the following events belong.
    pub index: usize,
}

/// The data of the event `refused`, which is the only event of its feed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FeedRefusal {
    /// The HTTP status that a request for this feed alone would have got.
    pub status: u16,
    /// The body of that response.
    pub error: ErrorBody,
}

/// The data of the event `unchanged`, which precedes `snapshot-end` in a feed with stored documents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Unchanged {
    /// One digit for each stored document, in their order: 1 if the snapshot has left it out, and otherwise 0.
    pub flags: String,
}
