//! What a server says about itself in the *greeting*, the first authenticated exchange of a network check.

use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::os::{descriptors, tracked_connections};

/// What each end claims in the greeting. Any holder of the key can claim anything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Tells servers apart. A knot server sends its node id in hex.
    pub id: String,
    /// A random number for each process, which tells a server from a copy of its data. It is 0 if unknown.
    pub boot: u64,
    /// What reports call the server. It need not be unique.
    pub name: String,
    /// The name of its cluster. Servers with different cluster names never join, even with the same key.
    pub cluster_name: String,
    /// The id of its cluster, or `None` while the server is empty and can join any cluster.
    pub cluster_id: Option<String>,
    /// The release, for people. Compatibility depends only on the wire versions.
    pub version: String,
    /// The oldest version of the cluster protocol that it accepts.
    pub wire_min: u16,
    /// The newest version of the cluster protocol that it speaks.
    pub wire_max: u16,
    /// The usage at the time when the identity was created.
    pub resources: Resources,
}

/// Limits whose exhaustion looks like a network fault. `None` is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Open files of the process, against its soft limit.
    pub descriptors: Option<Usage>,
    /// Client connections, against the server's own limit.
    pub connections: Option<Usage>,
    /// Entries in the kernel's connection tracking table.
    pub tracked_connections: Option<Usage>,
}

/// How much of a resource is taken. From 90%, the diagnosis reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The amount in use, in the unit of `limit`.
    pub used: u64,
    /// The most that can be used. A limit of 0 turns the check off.
    pub limit: u64,
}

impl Resources {
    /// Reads what the operating system knows. The caller adds `connections`.
    #[must_use]
    pub fn of_process() -> Self {
        Self { descriptors: descriptors(), connections: None, tracked_connections: tracked_connections() }
    }
}

impl Usage {
    pub(crate) fn is_nearly_full(&self) -> bool {
        self.limit > 0 && self.used >= self.limit - self.limit / 10
    }
}

pub(crate) fn system_unix_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis().try_into().unwrap_or(i64::MAX))
}
