//! The members of a cluster: listing, removing and evicting them, their history, and whether they are in sync.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::evolution::open_enum;

open_enum! {
    /// What one server knows of another.
    pub enum MemberStatus {
        /// The member responds.
        Alive = "alive",
        /// The member has stopped responding, and can still refute the suspicion.
        Suspect = "suspect",
        /// The member did not refute a suspicion in time.
        Failed = "failed",
        /// The member announced that it stops, or an operator removed it.
        Left = "left",
        /// The member left and is expected to return. Only lists of missing or awaited servers use this state.
        Stopped = "stopped",
        /// An operator has blocked the member.
        Evicted = "evicted",
    }
}

/// The response of `GET /api/cluster`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Members")]
#[non_exhaustive]
pub struct MemberList {
    /// The members that match the filter, including the server that responds.
    pub data: Vec<MemberInfo>,
    /// The length of `data`.
    #[serde(default)]
    #[schemars(!default)]
    pub total: usize,
    /// Addresses that this server cannot connect to.
    #[serde(default, rename = "troubles")]
    #[schemars(!default)]
    pub problems: Vec<ConnectionProblem>,
    /// Servers that are down and expected to return, even if absent from `data`. A standalone server omits an empty
    /// list, and release 4524b05 omits every list.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(default, with = "Vec<MissingMember>")]
    pub missing: Option<Vec<MissingMember>>,
    /// Addresses advertised by several live servers. Omitted if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared_addresses: Vec<SharedAddressInfo>,
    /// Live members with which replication makes no progress. Omitted if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stalled: Vec<StalledMember>,
}

/// A member, as the server that responds sees it. An evicted server may have only an id and a status.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Row")]
#[non_exhaustive]
pub struct MemberInfo {
    /// The member's id, in hexadecimal.
    pub id: String,
    /// The member's name. Two members can share a name.
    pub name: Option<String>,
    /// The member's zone.
    pub zone: Option<String>,
    /// The first of `addresses`.
    pub address: Option<String>,
    /// The cluster addresses that the member advertises.
    pub addresses: Vec<String>,
    /// The transports in use, such as `tcp+udp`, `wss` or `circuit`. Null without direct contact.
    pub via: Option<String>,
    /// The name of the server that carries the circuit, if `via` names one.
    pub through: Option<String>,
    /// The id of the cluster key that the connection uses.
    pub key: Option<String>,
    /// The URL of the member's HTTP API.
    pub url: Option<String>,
    /// `alive`, `suspect`, `failed`, `left` or `evicted`.
    pub status: MemberStatus,
    /// Time of the last observed status change.
    pub since: Option<String>,
    /// Whether the server left permanently. Null unless it has left.
    pub retired: Option<bool>,
    /// Grows when the member restarts or refutes a suspicion.
    pub incarnation: Option<String>,
    /// The version of knot that the member runs.
    pub version: Option<String>,
    /// The round-trip time.
    pub rtt_ms: Option<f64>,
    /// How far the member's clock is ahead of this server's. Negative if it is behind.
    pub clock_ahead_ms: Option<i64>,
    /// The error bound of `clock_ahead_ms`.
    pub clock_within_ms: Option<f64>,
    /// When this server last heard from the member.
    pub last_seen: Option<String>,
}

/// An address that a server cannot connect to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "TroubleRow")]
#[non_exhaustive]
pub struct ConnectionProblem {
    /// The address of a peer or member.
    pub address: String,
    /// Why the latest attempt failed.
    pub error: String,
    /// When the attempts began to fail.
    pub since: String,
}

/// A stopped or failed server that was not retired.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "MissingRow")]
#[non_exhaustive]
pub struct MissingMember {
    /// The server's id.
    pub id: String,
    /// The server's name.
    pub name: String,
    /// The server's zone.
    pub zone: String,
    /// The first address that it advertised.
    pub address: Option<String>,
    /// `stopped` or `failed`.
    pub state: MemberStatus,
    /// When it went down, if known.
    pub since: Option<String>,
    /// No live server is known to hold the documents of its zone, so it may have the only copy. Omitted if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub last_of_zone: bool,
    /// The zone that may lose documents if it is removed: its own, or a former one. Omitted if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_at_stake: Option<String>,
}

impl MissingMember {
    /// The zone that may lose documents if this member is removed. Earlier releases send only `last_of_zone`.
    #[doc(hidden)]
    #[must_use]
    pub fn zone_at_stake(&self) -> Option<&str> {
        self.zone_at_stake.as_deref().or(self.last_of_zone.then_some(self.zone.as_str()))
    }
}

/// An address that several live servers advertise. Only one of them is reachable there.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "SharedRow")]
#[non_exhaustive]
pub struct SharedAddressInfo {
    /// The advertised address.
    pub address: String,
    /// Server names.
    pub servers: Vec<String>,
}

/// A live member with which replication makes no progress.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "StalledRow")]
#[non_exhaustive]
pub struct StalledMember {
    /// The member's id.
    pub id: String,
    /// The member's name.
    pub name: String,
    /// When the stall began.
    pub since: String,
    /// The cause: `no_progress`, `disk_full` or `backlog`. Later releases may add causes.
    pub reason: StallCause,
}

open_enum! {
    /// Why replication with a member is stalled.
    pub enum StallCause {
        /// The data differs, and the difference does not shrink.
        NoProgress = "no_progress",
        /// The member's disk is full.
        DiskFull = "disk_full",
        /// Data waits too long on the way.
        Backlog = "backlog",
    }
}

/// One element of the response of `GET /api/cluster-info`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Info")]
#[non_exhaustive]
pub struct ServerSummary {
    /// The server's id.
    pub id: String,
    /// The first address that the server advertises, or empty.
    pub address: String,
    /// `alive`, `suspect`, `failed` or `left`.
    pub state: MemberStatus,
    /// `hostname`, `zone`, `version`, `api_endpoint`, `runtimes`, `allocated_spaces` and `running_spaces`.
    pub metadata: BTreeMap<String, String>,
}

/// The body of `DELETE /api/cluster`. Name the server by either `name` or `id`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ForceLeave")]
#[non_exhaustive]
pub struct ForceLeaveRequest {
    /// The server's name. If a live and a failed server share it, the failed server is removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The server's id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Remove the server even if it is alive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schemars(!skip_serializing_if)]
    pub force: bool,
}

/// The body of `POST /api/cluster/evict` and `POST /api/cluster/readmit`. Name the server by either `name` or `id`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Asked")]
#[non_exhaustive]
pub struct EvictionRequest {
    /// The server's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The server's id. An id can be evicted before the server joins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Recorded with an eviction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The response to removing, evicting or readmitting a server.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct MemberOutcome {
    /// The server's id.
    pub id: String,
    /// The server's name. Null if the server never joined.
    pub name: Option<String>,
    /// `left`, `evicted` or `readmitted`.
    pub status: String,
    /// The server's zone, or one that it has moved out of, if no live server is known to hold its documents any more.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closed_zone: Option<String>,
    /// The server that responds may lack writes that the removed server took before it went down. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    /// The writes of the removed server that the server which responds is known to lack. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<MissingWrites>,
}

/// The body of `POST /api/cluster/leave`, which retires the server that receives it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, expecting = "struct Leave")]
#[schemars(rename = "Leave")]
#[non_exhaustive]
pub struct LeaveRequest {
    /// Wait for the outcome instead of returning 202 immediately.
    pub wait: bool,
    /// Leave even as the last server of a zone that has documents. The cluster loses them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub close_zone: bool,
}

/// The response of `POST /api/cluster/leave`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct LeaveOutcome {
    /// The server's name, once it has left.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// `leaving` or `left`.
    pub status: LeaveState,
    /// How many spaces stay behind on the server's machine; absent if none do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spaces: Option<usize>,
}

open_enum! {
    /// How far a retirement has come.
    pub enum LeaveState {
        /// The server is handing over its data. Release 4524b05 never waits, so it always responds with this.
        Leaving = "leaving",
        /// Another server holds the data, and this server is stopping.
        Left = "left",
    }
}

/// The response of `GET /api/cluster/timeline`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Timeline")]
#[non_exhaustive]
pub struct MemberTimeline {
    /// Status changes since the server started, newest first.
    pub data: Vec<StatusChange>,
    /// The length of `data`.
    pub total: usize,
}

/// One change of a member's status, with its evidence.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Row2")]
#[non_exhaustive]
pub struct StatusChange {
    /// When this server observed the change.
    pub at: String,
    /// The member's id.
    pub id: String,
    /// The member's name.
    pub name: String,
    /// The member's zone.
    pub zone: String,
    /// The earlier status. Null if the member was unknown.
    pub from: Option<MemberStatus>,
    /// The new status.
    pub to: MemberStatus,
    /// `met`, `heard_again`, `started`, `denied`, `accused`, `unheard`, `goodbye`, `taken_out` or `shut_out`.
    pub evidence: String,
    /// The server that suspected, failed or removed the member.
    pub by: Option<Witness>,
    /// Servers that got "connection refused".
    pub refused: Vec<Witness>,
    /// Servers that got no reply.
    pub unanswered: Vec<Witness>,
    /// Time since last contact when the member was suspected.
    pub unheard_ms: Option<u64>,
    /// Human-readable summary.
    pub why: String,
}

/// A server that reported on a member.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct Witness {
    /// The server's id.
    pub id: String,
    /// The server's name.
    pub name: String,
}

/// The response of `GET /api/cluster/sync`: when a server last held the same data as each peer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SyncStatus {
    /// The id of the server that responds.
    pub id: String,
    /// Its zone.
    pub zone: String,
    /// Whether it is configured as a member of a cluster.
    pub clustered: bool,
    /// The other members, without retired and evicted servers.
    pub peers: Vec<PeerSync>,
    /// Present while this server fetches many documents from a peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catch_up: Option<CatchUpProgress>,
    /// Whether the server takes the parameter `connect`. Releases before 0.1.2 do not.
    #[serde(default)]
    pub connects: bool,
    /// Whether the server holds all that its cluster has written, for each of its scopes. Releases before 0.1.3 omit it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub completeness: Vec<ScopeCompleteness>,
}

/// Whether a server holds all that its cluster has written to one scope.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct ScopeCompleteness {
    /// `global`, or the scope of the server's zone.
    pub scope: String,
    /// `complete`, `behind` or `unknown`.
    pub state: Completeness,
    /// The names of the members of which this server lacks writes. It can be empty during the first sync.
    pub behind: Vec<String>,
    /// The names of the other members of which it may lack some.
    pub unconfirmed: Vec<String>,
    /// How many writes it lacks of each member, as far as they are counted. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<MissingWrites>,
}

impl ScopeCompleteness {
    /// Lists the missing writes as a part of a sentence.
    #[doc(hidden)]
    #[must_use]
    pub fn describe_missing(&self) -> String {
        self.missing.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }
}

/// The writes of one member that a server has heard of, and does not know to hold.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct MissingWrites {
    /// The id of the member that has taken the writes.
    pub id: String,
    /// Its name, or its id if the server knows no name.
    pub name: String,
    /// The number of writes.
    pub writes: u64,
    /// The oldest of them is at least this old. Null if that is not known.
    pub oldest_s: Option<u64>,
}

/// For example, `6,754 writes of knot2, the oldest from 40 s ago`.
impl std::fmt::Display for MissingWrites {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let digits = self.writes.to_string();
        let thousands: Vec<_> = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy).collect();
        let noun = if self.writes == 1 { "write" } else { "writes" };
        write!(f, "{} {noun} of {}", thousands.join(","), self.name)?;

        let which = if self.writes == 1 { "" } else { "the oldest " };
        match self.oldest_s {
            None => Ok(()),
            Some(seconds @ ..120) => write!(f, ", {which}from {seconds} s ago"),
            Some(seconds @ ..7_200) => write!(f, ", {which}from {} min ago", seconds / 60),
            Some(seconds) => write!(f, ", {which}from {} h ago", seconds / 3_600),
        }
    }
}

/// The response of `POST /api/cluster/give-up`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct GivenUp {
    /// The scopes in which the server has given writes up.
    pub scopes: Vec<GivenUpInScope>,
}

/// The writes to one scope for which a server no longer waits.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct GivenUpInScope {
    /// `global`, or the scope of the server's zone.
    pub scope: String,
    /// The writes that were counted.
    pub missing: Vec<MissingWrites>,
    /// The names of the members that may have taken further writes.
    pub unconfirmed: Vec<String>,
}

open_enum! {
    /// What a server knows about the writes that it may lack.
    pub enum Completeness {
        /// It holds every write that it could know of, apart from those of the last few seconds.
        Complete = "complete",
        /// It is in its first sync, or knows of writes that it lacks.
        Behind = "behind",
        /// It has not met the members that could tell.
        Unknown = "unknown",
    }
}

/// The query of `GET /api/cluster/sync`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SyncQuery {
    /// Ids of members to connect to, separated by commas. Only the first 128 count. A large cluster has connections only
    /// between neighbours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connect: Option<String>,
}

impl SyncQuery {
    /// The server ignores the ids in `connect` beyond this number.
    pub const CONNECT_MAX: usize = 128;
}

/// How the data of one peer compares.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct PeerSync {
    /// The peer's id.
    pub id: String,
    /// The peer's name.
    pub name: String,
    /// The peer's zone.
    pub zone: String,
    /// Stopped or failed, and expected to return.
    pub down: bool,
    /// Whether the two servers have a connection.
    pub connected: bool,
    /// Time since both servers were last known to hold the same data.
    pub agreed_ms_ago: Option<u64>,
    /// Each server has all writes that the other one had taken this long ago. Each request asks the peers, and a later
    /// one shows their answers. Omitted until then, and if either server runs a release before 0.1.2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed_ms_ago: Option<u64>,
    /// The peer is connected, and its release can answer for `confirmed_ms_ago`. Omitted if false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_confirm: bool,
}

/// How far a server is with fetching documents that it lacks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct CatchUpProgress {
    /// The name of the peer that it fetches from.
    pub from: String,
    /// A document with a long history can count several times.
    pub documents_fetched: u64,
    /// The documents that it is known to lack. It may find more.
    pub documents_left: u64,
    /// The time for those at the rate so far. Null until a document has arrived.
    pub left_s: Option<u64>,
}

impl std::fmt::Display for CatchUpProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { from, documents_fetched, documents_left, left_s } = self;
        write!(f, "{documents_fetched} documents fetched from {from}, {documents_left} left")?;
        match *left_s {
            None => Ok(()),
            Some(seconds @ ..120) => write!(f, ", about {seconds} s"),
            Some(seconds) => write!(f, ", about {} min", seconds.div_ceil(60)),
        }
    }
}

/// The query of `GET /api/cluster`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MembersQuery {
    /// Lists only the members with this status.
    #[schemars(extend("enum" = ["alive", "suspect", "failed", "left", "evicted"]))]
    pub status: Option<String>,
}

/// The query of the timeline. Without a field, it covers all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TimelineQuery {
    /// A member's name.
    pub name: Option<String>,
    /// A member's id.
    pub id: Option<String>,
}
