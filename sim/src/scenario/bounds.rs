//! Per-server limits.
//!
//! The predicates tell the checkers which deadlines and budgets still apply with reduced limits. A *window* is one
//! piece of a repair, and a *full mesh* has a session between every two servers.

use std::time::Duration;

use knot_engine::{Limits, Retention, membership};
use serde::{Deserialize, Serialize};

use crate::draw::Draw;

/// A value of [`Bounds::full_mesh`] that gives a small cluster the topology of a large one.
const FULL_MESH_SMALL: usize = 4;

/// Engine limits; most mirror [`Limits`]. Some runs shrink them to exercise overflow paths.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Bounds {
    /// Sets [`Limits::window_bytes`].
    pub window_bytes: usize,
    /// Sets [`Limits::document_cache_bytes`].
    pub document_cache_bytes: usize,
    /// Sets [`Limits::log_cache_bytes`].
    pub log_cache_bytes: usize,
    /// Sets [`Limits::orphans`].
    pub orphans: usize,
    /// Sets [`Limits::orphan_bytes`].
    pub orphan_bytes: usize,
    /// Sets [`Limits::persist_bytes`].
    pub persist_bytes: usize,
    /// Sets [`Limits::waiters`].
    pub waiters: usize,
    /// Sets [`Limits::incoming_bytes`].
    pub incoming_bytes: usize,
    /// Sets [`Limits::peer_queue_bytes`].
    pub peer_queue_bytes: usize,
    /// Sets [`Limits::serves_per_peer`].
    pub serves_per_peer: usize,
    /// The largest cluster that uses a full mesh.
    pub full_mesh: usize,
    /// How long failed and departed members stay listed.
    pub retention_s: u64,
    /// How long changes and tombstones are kept; none keeps them for the whole run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_ms: Option<u64>,
    /// How many changes of a document are kept at any age; none for the default of a server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub versions: Option<u32>,
    /// How long an unreachable member may hold trimming back before an operator force-leaves it; none for ever.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub force_leave_after_ms: Option<u64>,
}

impl Default for Bounds {
    fn default() -> Self {
        let default = Limits::default();
        Self {
            window_bytes: default.window_bytes,
            document_cache_bytes: default.document_cache_bytes,
            log_cache_bytes: default.log_cache_bytes,
            orphans: default.orphans,
            orphan_bytes: default.orphan_bytes,
            persist_bytes: default.persist_bytes,
            waiters: default.waiters,
            incoming_bytes: default.incoming_bytes,
            peer_queue_bytes: default.peer_queue_bytes,
            serves_per_peer: default.serves_per_peer,
            full_mesh: membership::Config::default().full_mesh,
            retention_s: membership::Config::default().failed_retention.as_secs(),
            history_ms: None,
            versions: None,
            force_leave_after_ms: None,
        }
    }
}

/// Room for a few small pushes.
const NARROW_QUEUE_BYTES: usize = 600;

impl Bounds {
    pub(super) fn with_narrow_queues() -> Self {
        Self { peer_queue_bytes: NARROW_QUEUE_BYTES, ..Self::default() }
    }

    /// Draws the limits of a seed. Each is either the default, or small enough to be hit constantly.
    pub(super) fn generate(seed: u64) -> Self {
        let mut bounds = Self { full_mesh: full_mesh(seed), ..Self::default() };
        if Draw::new(seed, "peer queue").chance(100) {
            bounds.peer_queue_bytes = NARROW_QUEUE_BYTES;
        }

        let mut draw = Draw::new(seed, "bounds");
        for (limit, small, default_per_mille) in [
            (&mut bounds.window_bytes, 1_500, 500),
            (&mut bounds.document_cache_bytes, 20_000, 500),
            (&mut bounds.log_cache_bytes, 20_000, 500),
            (&mut bounds.orphans, 4, 500),
            // Limits that reject many requests keep their default more often.
            (&mut bounds.orphan_bytes, 1_500, 750),
            (&mut bounds.persist_bytes, 4_000, 750),
            (&mut bounds.waiters, 24, 750),
            (&mut bounds.incoming_bytes, 16_000, 750),
            (&mut bounds.serves_per_peer, 2, 750),
        ] {
            if !draw.chance(default_per_mille) {
                *limit = small;
            }
        }
        bounds
    }

    /// The documents of a large bulk load: as many as replicate in half a minute. `None` if the limits are too small
    /// for such a load.
    pub(super) fn large_load_documents(&self) -> Option<u64> {
        if !self.has_default_queues() || self.serves_per_peer != Self::default().serves_per_peer {
            return None;
        }
        Some(if self.has_small_windows() { 2_500 } else { 4_500 })
    }

    pub(crate) fn has_small_windows(&self) -> bool {
        self.window_bytes < Self::default().window_bytes
    }

    /// Whether repair runs at production speed.
    pub(crate) fn repairs_at_full_speed(&self) -> bool {
        let default = Self::default();
        self.incoming_bytes == default.incoming_bytes
            && self.persist_bytes == default.persist_bytes
            && !self.has_small_windows()
            && self.serves_per_peer == default.serves_per_peer
    }

    /// Whether servers have the usual room for orphans, which are changes that arrive before their dependencies.
    pub(crate) fn keeps_orphans(&self) -> bool {
        let default = Self::default();
        self.orphans == default.orphans && self.orphan_bytes == default.orphan_bytes
    }

    /// Whether queues are large enough for all peer traffic.
    pub(crate) fn has_default_queues(&self) -> bool {
        let default = Self::default();
        self.incoming_bytes == default.incoming_bytes
            && self.persist_bytes == default.persist_bytes
            && self.peer_queue_bytes == default.peer_queue_bytes
    }

    /// Applies these bounds to the `usual` membership settings.
    pub(crate) fn membership(&self, usual: membership::Config) -> membership::Config {
        let retention = Duration::from_secs(self.retention_s);
        membership::Config {
            full_mesh: self.full_mesh,
            failed_retention: retention,
            left_retention: usual.left_retention.min(retention),
            ..usual
        }
    }

    /// How much history servers keep, or `None` if they keep all of it.
    pub(crate) fn retention(&self) -> Option<Retention> {
        let mut retention = Retention::new(Duration::from_millis(self.history_ms?));
        retention.versions = self.versions.unwrap_or(retention.versions);
        Some(retention)
    }

    pub(crate) fn limits(&self) -> Limits {
        Limits {
            window_bytes: self.window_bytes,
            document_cache_bytes: self.document_cache_bytes,
            log_cache_bytes: self.log_cache_bytes,
            orphans: self.orphans,
            orphan_bytes: self.orphan_bytes,
            persist_bytes: self.persist_bytes,
            waiters: self.waiters,
            incoming_bytes: self.incoming_bytes,
            peer_queue_bytes: self.peer_queue_bytes,
            serves_per_peer: self.serves_per_peer,
            ..Limits::default()
        }
    }
}

/// One run in four uses the large-cluster topology.
fn full_mesh(seed: u64) -> usize {
    let mut draw = Draw::new(seed, "mesh");
    if draw.chance(250) { FULL_MESH_SMALL } else { membership::Config::default().full_mesh }
}
