//! What a leaf reports to its user. Times are Unix milliseconds.

use knot_engine::transfer::Additions;
use knot_node::handle::Stopped;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::accounts::AccountError;
use crate::accounts::leaf_access::NoAccess;

/// The detail of [`Problem::Unreachable`] from a server that turns leaves away.
pub(super) const NOT_SYNCED: &str = "the server has not synced with the other servers yet";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub online: bool,
    /// Nothing is left to send or fetch.
    pub synced: bool,
    pub server: String,
    pub servers: Vec<String>,
    pub offline_since: Option<i64>,
    pub problem: Option<Problem>,
    pub signed_out: bool,
    pub user: Option<String>,
    /// Changes with the user's password.
    pub password_mark: Option<String>,
    /// Unsent changes.
    pub waiting: u64,
    pub refused: u64,
    pub bytes_sent: u64,
    pub bytes_received: u64,
}

/// Why a leaf is offline. Part of the protocol: only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Problem {
    #[error("cannot reach the cluster: {0}")]
    Unreachable(String),
    #[error("the cluster's certificate is not valid: {0}")]
    Certificate(String),
    #[error("the address is not a knot server that supports leaves: {0}")]
    NotKnot(String),
    #[error("cannot use the proxy: {0}")]
    Proxy(String),
    #[error("the cluster does not allow leaves")]
    Disabled,
    #[error("the server is busy, or this user has too many leaves")]
    Busy,
    #[error("the cluster uses another version of the leaf protocol")]
    Version,
    #[error("the server belongs to another cluster")]
    OtherCluster,
    #[error("protocol error: {0}")]
    Protocol(String),
    #[error("cannot read or store data: {0}")]
    Storage(String),
    #[error("the cluster does not know the token")]
    TokenUnknown,
    #[error("the token was revoked")]
    TokenRevoked,
    #[error("the token has expired")]
    TokenExpired,
    #[error("the token was removed after two weeks without use")]
    TokenUnused,
    #[error("the token lacks the scope \"Connect a leaf\"")]
    TokenScope,
    #[error("the token's user was deactivated or deleted")]
    UserInactive,
    #[error("this leaf was disconnected from the cluster")]
    Disconnected,
    #[error("the token was deleted: it was revoked, expired or unused for two weeks")]
    TokenDeleted,
    #[error("the server answers, but does not store this leaf's changes")]
    Stalled,
}

impl Problem {
    #[must_use]
    pub fn code(&self) -> &'static str {
        self.describe().0
    }

    #[must_use]
    pub fn remedy(&self) -> &'static str {
        self.describe().1
    }

    fn describe(&self) -> (&'static str, &'static str) {
        const NEW_TOKEN: &str =
            "run `knot leaf connect URL` or set a new `token` in [server.origin], then restart the leaf";
        const UPGRADE: &str = "run the same version of knot as the cluster";
        match self {
            Self::Unreachable(why) if why == NOT_SYNCED => {
                ("unreachable", "wait, or ask an administrator to run `knot status` on that server")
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
    #[error("the user lacks the permission Read Documents, so no collection is synced")]
    Unreadable,
    #[error("another running leaf uses a copy of this data folder")]
    Copied,
    #[error(
        "the cluster has forgotten this leaf's token, as after a restore from a backup, so the leaf keeps its data"
    )]
    Restored,
    #[error("cannot fail over to {server}: {problem}")]
    Failover { server: String, problem: Problem },
}

impl Warning {
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Unreadable => "unreadable",
            Self::Copied => "copied",
            Self::Restored => "restored",
            Self::Failover { .. } => "failover",
        }
    }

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
                "trust each server's certificate in [server.origin.tls], or ask an administrator to set `shared = true` in [server.tls]"
            }
            Self::Failover { .. } => "ask an administrator to check that server and its `url` in [server]",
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
    pub number: u64,
    pub collection: String,
    pub key: String,
    pub reason: String,
    pub at: i64,
    /// A merge patch of the edited fields; null for a delete.
    pub value: Option<Value>,
}

/// A [`RefusedChange`] as the leaf stores it, with what is needed to apply it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RefusedEdit {
    #[serde(flatten)]
    pub change: RefusedChange,
    /// The part of the merge patch whose nulls are values, not removals. Release 4847fd2 stored none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nulls: Option<Value>,
    /// The fields of the patch that the edits have only added to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub additions: Option<Additions>,
    /// Once a refused change has a higher number, the document may hold some of the additions without showing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) certain_until: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) awaits_author: bool,
}

impl RefusedEdit {
    /// Whether some of the edits are another author's, whose server or leaf may still deliver them.
    #[must_use]
    pub const fn awaits_author(&self) -> bool {
        self.awaits_author
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    pub user: String,
    pub password_mark: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LoginError {
    #[error("the cluster is unreachable")]
    Offline,
    #[error("wrong name or password")]
    WrongPassword,
    #[error("too many failed logins")]
    TooManyTries { wait_s: u64 },
}
