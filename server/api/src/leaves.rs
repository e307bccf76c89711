//! Leaves: servers on workstations that hold a part of the cluster's data and work offline.
//!
//! The elements of the two lists are `Leaf` and `RefusedChange` of `knot_domain::leaves`. A client that does not depend
//! on that crate reads them as [`Value`], or as a type of its own.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::evolution::present;

/// The response of `GET /api/leaves` on a cluster server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "LeafList")]
#[non_exhaustive]
pub struct LeafList<L = Value> {
    /// The leaves that the caller may see. Connected leaves come first.
    pub data: Vec<L>,
}

/// The response of `GET /api/leaf` on a leaf.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct LeafStatus {
    /// `connecting`, `online`, `offline` or `signed_out`.
    pub state: String,
    /// Whether the leaf has a connection to a cluster server.
    pub connected: bool,
    /// Connected, with nothing left to transfer: the cluster has stored or refused every acknowledged write.
    pub synced: bool,
    /// Every selected collection has arrived. Until then, requests for the missing ones return 503. Release 4847fd2
    /// omits the field, which then reads as true.
    #[serde(default = "is_fetched_by_default")]
    #[schemars(!default)]
    pub fetched: bool,
    /// Time since the leaf and its server were last known to hold the same documents, or null if they never were.
    /// Release 4847fd2 omits the field.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub agreed_ms_ago: Option<Option<u64>>,
    /// Time since the latest moment whose writes the leaf and its server have exchanged, or the cluster has refused.
    /// It keeps up while either side keeps writing. Absent until there is such a moment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub confirmed_ms_ago: Option<u64>,
    /// The leaf is at least this far behind its server. Absent while it is offline, or keeps up within a few seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub behind_s: Option<u64>,
    /// At least this many documents are left to sync. Absent without `behind_s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backlog: Option<u64>,
    /// For how long the leaf's server has said that it may lack writes of its cluster. Absent while the leaf is
    /// offline, or that server is complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_incomplete_s: Option<u64>,
    /// Whether the leaf has lost or given up its token.
    pub signed_out: bool,
    /// The URL of the cluster server in use.
    pub server: String,
    /// The URLs of all cluster servers that the leaf knows.
    pub servers: Vec<String>,
    /// The user who owns the leaf's token.
    pub username: Option<String>,
    /// The names and prefixes of the collections that the leaf syncs.
    pub collections: Vec<String>,
    /// When the leaf lost contact.
    pub offline_since: Option<String>,
    /// Changes that the cluster has not acknowledged.
    pub waiting: u64,
    /// Entries in the list of refused changes.
    pub refused: u64,
    /// Bytes sent to the cluster.
    pub bytes_sent: u64,
    /// Bytes received from the cluster.
    pub bytes_received: u64,
    /// Why the leaf is offline, or else its first warning.
    pub problem: Option<LeafProblem>,
    /// Further problems.
    pub warnings: Vec<LeafProblem>,
}

/// A problem of a leaf.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct LeafProblem {
    /// A stable name for programs, such as `unreachable`.
    pub code: String,
    /// What is wrong.
    pub error: String,
    /// What to do about it.
    pub hint: String,
}

/// A page of `GET /api/leaf/refused`: the changes of a leaf that the cluster did not accept.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "RefusedPage")]
#[non_exhaustive]
pub struct RefusedPage<C = Value> {
    /// The entries, oldest first.
    pub data: Vec<C>,
    /// The `after` value for the next page, or null.
    pub next: Option<u64>,
}

// A derived implementation would require `C: Default`.
impl<C> Default for RefusedPage<C> {
    fn default() -> Self {
        Self { data: Vec::new(), next: None }
    }
}

fn is_fetched_by_default() -> bool {
    true
}

/// The query of a leaf's list of refused changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RefusedQuery {
    /// `next` of the previous page.
    pub after: Option<u64>,
}
