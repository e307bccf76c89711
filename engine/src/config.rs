//! Configuration and limits.

use std::time::Duration;

use crate::identity::{Address, NodeKey};
use crate::membership;
use crate::seal::KeyRing;

/// What an engine must know at its start.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's identity. Keep it across restarts, and never give it to two nodes.
    pub node_key: NodeKey,
    /// The name that people see. It should be unique, but the id identifies the node.
    pub name: String,
    /// The node holds this zone's documents besides the global ones.
    pub zone: String,
    /// The addresses at which peers can reach the node, best first.
    pub addresses: Vec<Address>,
    /// The software version.
    pub version: String,
    /// The HTTP API's URL.
    pub url: String,
    /// With the key, determines the cluster id at first start.
    pub cluster_name: String,
    /// None disables encryption, for simulators and standalone servers.
    pub cluster_keys: Option<KeyRing>,
    /// The timers and sizes of failure detection and gossip.
    pub membership: membership::Config,
    /// The bounds of queues and caches.
    pub limits: Limits,
}

impl Config {
    /// Describes a node that its peers reach at `address`, in the zone `default` of the cluster `knot`, with the default
    /// timers and limits. Without `cluster_keys`, the engine encrypts nothing.
    #[must_use]
    pub fn new(name: &str, node_key: NodeKey, address: Address, cluster_keys: Option<KeyRing>) -> Self {
        Self {
            node_key,
            name: name.to_owned(),
            zone: "default".to_owned(),
            addresses: vec![address],
            version: env!("CARGO_PKG_VERSION").to_owned(),
            url: String::new(),
            cluster_name: "knot".to_owned(),
            cluster_keys,
            membership: membership::Config::default(),
            limits: Limits::default(),
        }
    }
}

/// Per-node limits on queues and caches.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The size of the pending writes. Beyond it, edits fail as busy and peers' changes are dropped.
    pub persist_bytes: usize,
    /// Requests waiting for a load. At this number, further requests fail as busy. The engine's own work on a document,
    /// such as a correction, cannot fail, and may still join them.
    pub waiters: usize,
    /// Concurrent reads of earlier versions; each loads a whole log.
    pub versions: usize,
    /// Received changes waiting for a load.
    pub incoming_bytes: usize,
    /// Changes with missing dependencies.
    pub orphans: usize,
    /// The total size of the changes with missing dependencies.
    pub orphan_bytes: usize,
    /// The approximate heap size of the cached documents. Those of 3 MiB or more do not count; together they may take
    /// twice as much.
    pub document_cache_bytes: usize,
    /// The approximate heap size of the cached logs.
    pub log_cache_bytes: usize,
    /// The unsent bytes for one peer. Beyond it, pushes are dropped.
    pub peer_queue_bytes: usize,
    /// Edits that wait for replicas.
    pub replica_waits: usize,
    /// The size of one repair response; at most half a frame.
    pub window_bytes: usize,
    /// Concurrent repair responses.
    pub serves_per_peer: usize,
    /// Peer sessions that may be open at once.
    pub sessions: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            persist_bytes: 32 << 20,
            waiters: 16_384,
            versions: 4,
            incoming_bytes: 16 << 20,
            orphans: 4_096,
            orphan_bytes: 4 << 20,
            document_cache_bytes: 48 << 20,
            log_cache_bytes: 4 << 20,
            peer_queue_bytes: 16 << 20,
            replica_waits: 16_384,
            window_bytes: 256 << 10,
            serves_per_peer: 8,
            sessions: 4_096,
        }
    }
}

/// The interval for comparing and announcing roots.
pub(crate) const ROOT_TICK: Duration = Duration::from_millis(500);
/// Consecutive mismatches before a repair, which lets pushes arrive first.
pub(crate) const ROOT_MISMATCHES: u32 = 3;
/// Repair leaves changes that are younger than this to push.
pub(crate) const RECENT: Duration = Duration::from_secs(1);
/// A pull that gets no answer for this long is abandoned.
pub(crate) const PULL_TIMEOUT: Duration = Duration::from_secs(4);
/// A pull that gets no answer for this long stops blocking other pulls.
pub(crate) const PULL_STALLED: Duration = Duration::from_secs(1);
/// A pull that brings no new document for this long stops blocking other pulls, even if it gets answers.
pub(crate) const PULL_MAX: Duration = Duration::from_secs(120);
/// For this long after the disk was full, edits fail without an attempt to store them.
pub(crate) const FULL_BACKOFF: Duration = Duration::from_millis(250);
/// The save interval per [`MEMBERS_SAVED_AT_ONCE`] members, since the table is written whole.
pub(crate) const MEMBERS_SAVE: Duration = Duration::from_secs(1);
pub(crate) const MEMBERS_SAVED_AT_ONCE: usize = 32;
