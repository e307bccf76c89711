//! The change feed, `GET /api/changes`.
//!
//! The response is a stream of server-sent events. Each has a name, JSON data, and usually an id from which a later
//! request can resume. [`FeedEvent::parse`] turns the name and data into a value.

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::documents::{FieldConflict, PAGE_ROWS_MAX};

/// Change feed options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ChangesQuery {
    /// The id of the last event received. Without it, the feed begins with every document. With `now`, it skips them.
    pub since: Option<String>,
    /// Only this collection.
    pub collection: Option<String>,
    /// Only keys that begin with this text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schemars(!skip_serializing_if)]
    pub prefix: String,
    /// Also send the documents' values.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub values: bool,
    /// Conditions that must all hold, such as `done.eq.false`. The event `leave` names a document that stops matching.
    #[serde(default, rename = "where", skip_serializing_if = "Vec::is_empty")]
    #[schemars(!skip_serializing_if)]
    pub conditions: Vec<String>,
    /// Only documents that have conflicts, each with those. The event `leave` names a document that has none any more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub conflicts: bool,
    /// Only this many documents of `collection`: the first in `order`. The event `leave` names one that drops out. Such
    /// a feed cannot resume, and answers `since` with a reset.
    #[schemars(range(min = 1, max = PAGE_ROWS_MAX))]
    pub limit: Option<usize>,
    /// With `limit`, the fields to sort by, such as `at.desc`. By default, documents are sorted by key.
    pub order: Option<String>,
    /// With `limit`, follows the collection of this zone instead of the global one.
    pub zone: Option<String>,
}

/// One event of the feed. It serializes as its data alone, because the name travels beside the data.
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[serde(untagged)]
#[non_exhaustive]
pub enum FeedEvent<T = Value> {
    /// A document was written or deleted.
    Change(DocumentChange<T>),
    /// The reader has the current state. Live changes follow.
    SnapshotEnd(FeedProgress),
    /// The feed is alive, and complete up to here.
    Heartbeat(FeedProgress),
    /// With an id, the feed starts over: discard your state, because a full snapshot follows. Without an id, the feed
    /// ends, and the reader must reconnect.
    Reset(FeedReset),
    /// The document exists, but does not match the feed's conditions: drop it if you hold it. It has no value.
    Leave(DocumentChange<T>),
}

/// The latest state of one document.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DocumentChange<T = Value> {
    /// The position in this server's commit order.
    pub sequence: u64,
    /// `global`, or the zone's scope.
    pub scope: String,
    /// The document's collection.
    pub collection: String,
    /// The document's key.
    pub key: String,
    /// The document's state.
    pub etag: String,
    /// The document is deleted.
    pub deleted: bool,
    /// Its deadline has deleted it. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub expired: bool,
    /// Sent with `conflicts=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(!skip_serializing_if)]
    pub conflicts: Vec<FieldConflict>,
    /// Sent with `limit`. Ranks compare as text like their documents do in the order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rank: Option<String>,
    /// Sent with `values=true`, unless the document is deleted or damaged. It may be newer than `sequence`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<T>,
}

/// How far the feed is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct FeedProgress {
    /// The server has sent every change up to here.
    pub sequence: u64,
    /// At the end of a snapshot: it may lack documents, because the server has not caught up or has damaged data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
    /// With `incomplete`: only the documents of the server's zone may be missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub zone_only: bool,
    /// At the end of a snapshot: the server cannot tell whether it is behind its cluster, as during a partition.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
}

/// Why the feed cannot continue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct FeedReset {
    /// The number of changes that a reader may fall behind.
    pub buffer: usize,
    /// A message for people.
    pub reason: String,
    /// The server has sent every change up to here. It is 0 if the feed starts over.
    pub sequence: u64,
}

impl<T> FeedEvent<T> {
    /// The event's name in the stream.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Change(_) => "change",
            Self::SnapshotEnd(_) => "snapshot-end",
            Self::Heartbeat(_) => "heartbeat",
            Self::Reset(_) => "reset",
            Self::Leave(_) => "leave",
        }
    }
}

impl<T: DeserializeOwned> FeedEvent<T> {
    /// Returns `None` for an event that a later release has added. Fails if `data` does not fit the event.
    pub fn parse(name: &str, data: &str) -> serde_json::Result<Option<Self>> {
        Ok(Some(match name {
            "change" => Self::Change(serde_json::from_str(data)?),
            "snapshot-end" => Self::SnapshotEnd(serde_json::from_str(data)?),
            "heartbeat" => Self::Heartbeat(serde_json::from_str(data)?),
            "reset" => Self::Reset(serde_json::from_str(data)?),
            "leave" => Self::Leave(serde_json::from_str(data)?),
            _ => return Ok(None),
        }))
    }
}

impl FeedProgress {
    /// The feed is complete up to `sequence`.
    #[must_use]
    pub fn new(sequence: u64) -> Self {
        Self { sequence, incomplete: false, zone_only: false, unconfirmed: false }
    }

    /// Whether the snapshot may lack documents of a scope, such as `global` or `zone:au`.
    #[must_use]
    pub fn is_incomplete_in(&self, scope: &str) -> bool {
        self.incomplete && !(self.zone_only && scope == "global")
    }
}
