//! What a leaf reports to its user. Times are Unix milliseconds.

use std::time::Duration;

use knot_api::ExactValue;
use knot_engine::documents::Horizon;
use knot_engine::transfer::Additions;
use knot_node::handle::Stopped;
use knot_node::transitions::LEAVING;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::Instant;

use crate::accounts::AccountError;
use crate::accounts::authentication::leaf_tokens::NoAccess;

/// The detail of [`Problem::Unreachable`] from a server that turns leaves away.
pub(super) const NOT_SYNCED: &str = "the server has not synced with the other servers yet";
/// Sent as [`Problem::Unreachable`] too, so that the leaf keeps its data and retries.
const SIGN_ON_LAPSED: &str = "your last single sign-on is too long ago";

/// A snapshot of a leaf's connection to its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Whether the leaf has a session with a cluster server.
    pub online: bool,
    /// Nothing is left to send or fetch.
    pub synced: bool,
    /// The URL of the server of the current or latest session; at first, the configured one.
    pub server: String,
    /// The URLs that the cluster has announced for failover.
    pub servers: Vec<String>,
    /// The last contact with the cluster, or the start of this run if there was none. `None` while online.
    pub offline_since: Option<i64>,
    /// Why the leaf is offline. `None` while online, and until the first attempt fails.
    pub problem: Option<Problem>,
    /// Whether the leaf has lost its access, or was disconnected.
    pub signed_out: bool,
    /// The id of the token's user. `None` before the first session, and while signed out.
    pub user: Option<String>,
    /// Changes with the user's password.
    pub password_mark: Option<String>,
    /// Unsent changes.
    pub waiting: u64,
    /// The number of [`RefusedChange`] entries that are still listed.
    pub refused: u64,
    /// Bytes of protocol messages sent to the cluster since the leaf started.
    pub bytes_sent: u64,
    /// Bytes of protocol messages received from the cluster since the leaf started.
    pub bytes_received: u64,
}

/// How well a connected leaf keeps up with its cluster.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// The leaf has all of its server's changes up to this time. Until it first catches up, the start of the session.
    pub(super) current_at: Instant,
    /// From this time, the leaf counts as behind.
    pub(super) keeps_up_until: Instant,
    pub(super) server_incomplete_since: Option<Instant>,
    /// The documents that are known to differ between the leaf and its server.
    pub backlog: usize,
}

impl Progress {
    /// How far the leaf is behind its server at least. `None` while it keeps up.
    #[must_use]
    pub fn behind(&self) -> Option<Duration> {
        (self.keeps_up_until <= Instant::now()).then(|| self.current_at.elapsed())
    }

    /// For how long the server has said that it is not complete.
    #[must_use]
    pub fn server_incomplete_for(&self) -> Option<Duration> {
        self.server_incomplete_since.map(|since| since.elapsed())
    }
}

/// Why a leaf is offline. Part of the protocol: only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Problem {
    /// The connection failed or ended, or the server cannot serve leaves yet. Holds the cause.
    #[error("cannot reach the cluster: {0}")]
    Unreachable(String),
    /// The server's TLS certificate failed verification. Holds the cause.
    #[error("the cluster's certificate is not valid: {0}")]
    Certificate(String),
    /// The URL is invalid, or something other than a knot server answered. Holds the cause.
    #[error("the address is not a knot server that supports leaves: {0}")]
    NotKnot(String),
    /// The HTTP proxy could not be used. Holds the cause.
    #[error("cannot use the proxy: {0}")]
    Proxy(String),
    /// The server does not have `allow_leaf_nodes` set.
    #[error("the cluster does not allow leaves")]
    Disabled,
    /// The server has reached a limit on sessions, in total or for this user.
    #[error("the server is busy, or this user has too many leaves")]
    Busy,
    /// The leaf and the server do not speak the same protocol version.
    #[error("the cluster uses another version of the leaf protocol")]
    Version,
    /// The server's cluster is not the one that the leaf's data came from.
    #[error("the server belongs to another cluster")]
    OtherCluster,
    /// A message was invalid or unexpected. Holds the details.
    #[error("protocol error: {0}")]
    Protocol(String),
    /// Reading or writing stored data failed. Holds the cause.
    #[error("cannot read or store data: {0}")]
    Storage(String),
    /// The cluster has no record of the token, not even a tombstone.
    #[error("the cluster does not know the token")]
    TokenUnknown,
    /// The token is marked as revoked.
    #[error("the token was revoked")]
    TokenRevoked,
    /// The token is past its expiry time.
    #[error("the token has expired")]
    TokenExpired,
    /// The token lapsed after two weeks without use.
    #[error("the token was removed after two weeks without use")]
    TokenUnused,
    /// The token is valid, but may not connect a leaf.
    #[error("the token lacks the scope \"Connect a leaf\"")]
    TokenScope,
    /// The token's user is deactivated or deleted.
    #[error("the token's user was deactivated or deleted")]
    UserInactive,
    /// The leaf was disconnected on request, with [`Uplink::disconnect`](super::Uplink::disconnect).
    #[error("this leaf was disconnected from the cluster")]
    Disconnected,
    /// Only the token's tombstone is left, so the cluster cannot tell why it ended.
    #[error("the token was deleted: it was revoked, expired or unused for two weeks")]
    TokenDeleted,
    /// The session was open and changes were waiting, but the leaf made no progress.
    #[error("the server answers, but does not store this leaf's changes")]
    Stalled,
}

impl Problem {
    /// A `snake_case` identifier of the variant, for programs.
    #[must_use]
    pub fn code(&self) -> &'static str {
        self.describe().0
    }

    /// What the user can do about it, as a lower-case hint.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        self.describe().1
    }

    /// The code and the remedy.
    fn describe(&self) -> (&'static str, &'static str) {
        const NEW_TOKEN: &str =
            "run `knot leaf connect URL` or set a new `token` in [server.origin], then restart the leaf";
        const UPGRADE: &str = "run the same version of knot as the cluster";
        match self {
            Self::Unreachable(why) if why == NOT_SYNCED || why == LEAVING => {
                ("unreachable", "wait, or ask an administrator to run `knot status` on that server")
            }
            Self::Unreachable(why) if why == SIGN_ON_LAPSED => {
                ("sign_on_lapsed", "log in on a cluster server; the leaf then reconnects")
            }
            Self::Unreachable(_) => ("unreachable", "check the network and `server` in [server.origin]"),
            Self::Certificate(_) => ("certificate", "check the server's certificate and [server.origin.tls]"),
            Self::NotKnot(_) => ("not_knot", "check `server` in [server.origin], or log in to the network's portal"),
            Self::Proxy(_) => ("proxy", "check HTTPS_PROXY and NO_PROXY"),
            Self::Disabled => ("disabled", "ask an administrator to set `allow_leaf_nodes = true` in [server.cluster]"),
            Self::Busy => ("busy", "wait, or stop the leaves that you do not need"),
            Self::Version => ("version", UPGRADE),
            Self::OtherCluster => (
                "other_cluster",
                "check `server` in [server.origin]; if the cluster was restored from a backup, run `knot leaf connect URL` and restart the leaf",
            ),
            Self::Protocol(_) => ("protocol", UPGRADE),
            Self::Storage(_) => ("storage", "check this machine's disk and the log"),
            Self::TokenUnknown => ("token_unknown", NEW_TOKEN),
            Self::TokenRevoked => ("token_revoked", NEW_TOKEN),
            Self::TokenExpired => ("token_expired", NEW_TOKEN),
            Self::TokenUnused => ("token_unused", NEW_TOKEN),
            Self::TokenScope => ("token_scope", NEW_TOKEN),
            Self::UserInactive => {
                ("user_inactive", "ask an administrator to activate the user, or connect as another user")
            }
            Self::TokenDeleted => ("token_deleted", NEW_TOKEN),
            Self::Stalled => ("stalled", "ask an administrator to run `knot status` on that server"),
            Self::Disconnected => ("disconnected", NEW_TOKEN),
        }
    }
}

/// Something that the user should correct, beside the [`Problem`] that keeps a leaf offline.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Warning {
    /// Collections are selected, but the token's user may not read documents.
    #[error("the user lacks the permission Read Documents, so no collection is synced")]
    Unreadable,
    /// The cluster sees another running leaf with the same node id.
    #[error("another running leaf uses a copy of this data folder")]
    Copied,
    /// The cluster no longer knows the token, probably after a restore. The leaf keeps its data.
    #[error(
        "the cluster has forgotten this leaf's token, as after a restore from a backup, so the leaf keeps its data"
    )]
    Restored,
    /// A server other than the configured one cannot be used.
    #[error("cannot fail over to {server}: {problem}")]
    Failover {
        /// That server's URL.
        server: String,
        /// Why the attempt failed.
        problem: Problem,
    },
    /// The leaf is online, but has retried some documents for 90 s.
    #[error("some documents cannot be synced")]
    Behind,
}

impl Warning {
    /// A `snake_case` identifier of the variant, for programs.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Unreadable => "unreadable",
            Self::Copied => "copied",
            Self::Restored => "restored",
            Self::Failover { .. } => "failover",
            Self::Behind => "behind",
        }
    }

    /// What the user can do about it, as a lower-case hint.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Unreadable => {
                "ask an administrator for that permission, or remove `collections` from [server.origin]"
            }
            Self::Copied => {
                "on one of the machines, run `knot wait --in-sync`, stop the leaf and delete its data folder"
            }
            Self::Restored => {
                "run `knot leaf connect URL` and restart the leaf; it then sends or lists what the cluster lacks"
            }
            Self::Failover { problem: Problem::Certificate(_), .. } => {
                "set the current `cluster_pin` in [server.origin.tls], or for a proxy its authority as `ca_file`"
            }
            Self::Failover { .. } => "ask an administrator to check that server and its `url` in [server]",
            Self::Behind => "check the free disk space, and ask an administrator for the problems in `knot status`",
        }
    }
}

impl From<NoAccess> for Problem {
    fn from(why: NoAccess) -> Self {
        match why {
            NoAccess::Unknown => Self::TokenUnknown,
            NoAccess::Deleted => Self::TokenDeleted,
            NoAccess::Revoked => Self::TokenRevoked,
            NoAccess::Expired => Self::TokenExpired,
            NoAccess::Unused => Self::TokenUnused,
            NoAccess::Scope => Self::TokenScope,
            NoAccess::Lapsed => Self::Unreachable(SIGN_ON_LAPSED.to_owned()),
            NoAccess::Inactive => Self::UserInactive,
        }
    }
}

impl From<AccountError> for Problem {
    fn from(error: AccountError) -> Self {
        Self::Storage(error.to_string())
    }
}

impl From<Stopped> for Problem {
    fn from(stopped: Stopped) -> Self {
        Self::Unreachable(stopped.to_string())
    }
}

/// A leaf's edits of one document that the cluster did not accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RefusedChange {
    /// Identifies the entry on this leaf. Later entries have higher numbers.
    pub number: u64,
    /// The collection of the edited document.
    pub collection: String,
    /// The key of the edited document.
    pub key: String,
    /// Why the edits were not accepted, as a message for the user.
    pub reason: String,
    /// When the leaf listed the entry, in Unix milliseconds.
    pub at: i64,
    /// A merge patch of the edited fields; null for a delete.
    #[serde(default, deserialize_with = "ExactValue::optional")]
    #[schemars(!default)]
    pub value: Option<Value>,
}

/// A [`RefusedChange`] as the leaf stores it, with what is needed to apply it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RefusedEdit {
    /// The part that the API shows.
    #[serde(flatten)]
    pub change: RefusedChange,
    /// The part of the merge patch whose nulls are values, not removals. Release 4847fd2 stored none.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "ExactValue::optional")]
    pub nulls: Option<Value>,
    /// The part of the merge patch that the edits have not written: the earlier elements of its arrays.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "ExactValue::optional")]
    pub(super) inherited: Option<Value>,
    /// The fields of the patch that the edits have only added to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub additions: Option<Additions>,
    /// Once any refused change has a higher number than this, the document may hold some of the additions without
    /// showing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) certain_until: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) awaits_author: bool,
    /// The time to live that the edits gave the document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Duration>,
    /// No edit said anything about the deadline. Otherwise, edits without a `ttl` have removed it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_deadline: bool,
    /// The writes that the leaf held of the document. Applying the edits overwrites no others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) horizon: Option<Horizon>,
}

impl RefusedEdit {
    /// Whether some of the edits are another author's, whose server or leaf may still deliver them, or have lost a
    /// conflict in a document that is listed whole. Only the entry's number applies it.
    #[must_use]
    pub const fn awaits_author(&self) -> bool {
        self.awaits_author
    }
}

/// The cluster's confirmation of a password that was entered on a leaf.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    /// The user's id.
    pub user: String,
    /// Changes with the user's password, so the leaf can tell when this login is out of date.
    pub password_mark: String,
}

/// Why the cluster did not confirm a login on a leaf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LoginError {
    /// The leaf is offline, or the cluster gave no verdict in time.
    #[error("the cluster is unreachable")]
    Offline,
    /// The name or the password does not match the owner of the leaf's token.
    #[error("wrong name or password")]
    WrongPassword,
    /// The cluster is throttling logins after repeated failures.
    #[error("too many failed logins")]
    TooManyTries {
        /// Seconds until the next attempt is allowed.
        wait_s: u64,
    },
}
