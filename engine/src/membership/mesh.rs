//! Selects the members to keep sessions with.
//!
//! A small cluster is a *full mesh*, in which every two members keep a session. In the *partial mesh* of a large
//! cluster, each node keeps sessions to a few *neighbours*, and opens other sessions on demand. A full mesh would grow
//! quadratically. The engine closes idle on-demand sessions.
//!
//! Ids are hashes and form a ring. A node's successors, in its zone and overall, keep the graph connected. The
//! successors of a few hashed points keep its diameter small. A join or leave affects only a few nodes.
//!
//! In a partial mesh, this module also picks the targets of gossip, and decides when two member tables must be synced.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Status;
use super::core::{Core, Timer};
use super::entry::Entry;
use crate::identity::NodeId;
use crate::time::Instant;

/// Numbers for [`ring_point`]. The first member of this zone after each point becomes a neighbour.
const ZONE_POINTS: [u8; 3] = [0, 1, 2];
/// The first member of any zone after each of these points becomes a neighbour too.
const CLUSTER_POINTS: [u8; 2] = [0, 3];
/// Limit on pending on-demand sessions.
const REQUESTS_MAX: usize = 256;
const UPDATE_DELAY: Duration = Duration::from_millis(500);
/// Every nth ping of a failed member also tries a session, in case datagrams are blocked.
const SESSION_RETRY_EVERY: u64 = 8;
/// How long views must differ before a sync.
const DIFFERS_FOR: Duration = Duration::from_secs(3);
const MESH_SYNC_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub(super) struct Mesh {
    partial: bool,
    neighbours: BTreeSet<NodeId>,
    /// Targets of on-demand sessions.
    requested: BTreeSet<NodeId>,
    pings_of_failed_members: u64,
    has_received_datagram: bool,
    /// Since when every received view has differed.
    views_differ_since: Option<Instant>,
    /// When differing views last triggered a sync.
    last_sync_at: Option<Instant>,
}

impl Mesh {
    /// Whether this node keeps a session to every reachable member.
    pub(super) const fn is_full(&self) -> bool {
        !self.partial
    }

    /// Whether the session to `node` stays open when idle.
    pub(super) fn is_neighbour(&self, node: &NodeId) -> bool {
        self.is_full() || self.neighbours.contains(node)
    }

    pub(super) fn wants_session(&self, node: &NodeId) -> bool {
        self.is_neighbour(node) || self.requested.contains(node)
    }

    /// Asks for an on-demand session. Returns false if too many are pending.
    pub(super) fn request_session(&mut self, node: NodeId) -> bool {
        let has_room = self.requested.len() < REQUESTS_MAX;
        if has_room {
            self.requested.insert(node);
        }
        has_room
    }

    pub(super) fn clear_session_request(&mut self, node: &NodeId) {
        self.requested.remove(node);
    }

    /// Switches between a full and a partial mesh by the cluster's size, and schedules a new choice of neighbours.
    pub(super) fn update(&mut self, core: &mut Core, now: Instant) {
        // Hysteresis avoids flapping at the threshold.
        let full = core.config.full_mesh;
        let live_max = if self.partial { full - full / 4 } else { full };
        let partial = core.live() > live_max;

        let was_partial = std::mem::replace(&mut self.partial, partial);
        if self.partial || was_partial {
            core.timers.arm_by(Timer::Mesh, now + UPDATE_DELAY);
        }
    }

    /// Chooses the neighbours again, and returns the members to keep sessions with.
    pub(super) fn choose(&mut self, core: &Core) -> Vec<NodeId> {
        if self.partial {
            self.neighbours = pick_neighbours(core);
            self.neighbours.iter().copied().collect()
        } else {
            self.neighbours.clear();
            core.table.iter().filter(|entry| entry.status != Status::Left).map(Entry::node).collect()
        }
    }

    pub(super) fn record_datagram(&mut self) {
        self.has_received_datagram = true;
    }

    /// Samples gossip targets. The first is known to be reachable.
    pub(super) fn sample_gossip_targets(&self, core: &mut Core, count: usize) -> BTreeSet<NodeId> {
        let mut targets = BTreeSet::new();
        for draw in 0..count {
            // If datagrams work at all, they probably also reach members that this node has never contacted.
            let accepts_unverified = self.has_received_datagram && draw > 0;
            let position = core.random.index(core.table.len());
            let mut candidates = core.table.iter_from_position(position);
            if let Some(target) =
                candidates.find(|entry| entry.is_live() && (accepts_unverified || entry.is_reachable()))
            {
                targets.insert(target.node());
            }
        }
        targets
    }

    /// Records whether a member's view differs from this node's, and returns whether to sync with that member.
    ///
    /// A brief difference is only gossip on its way. A large cluster rarely probes one member twice in a row, so the
    /// wait is shared: any differing view starts it, and any equal view ends it.
    pub(super) fn compare_view(&mut self, core: &Core, differs: bool, now: Instant) -> bool {
        if !differs {
            self.views_differ_since = None;
            return false;
        }

        let since = *self.views_differ_since.get_or_insert(now);
        let has_just_synced = self.last_sync_at.is_some_and(|at| now.since(at) < MESH_SYNC_INTERVAL);
        if now.since(since) < DIFFERS_FOR || has_just_synced || !core.is_running() {
            return false;
        }

        self.last_sync_at = Some(now);
        self.views_differ_since = None;
        true
    }

    /// Makes the next differing view trigger a sync.
    pub(super) fn request_sync(&mut self) {
        // Backdate the difference, so that the wait is over.
        self.views_differ_since = Some(Instant::ZERO);
    }

    /// Counts a ping of a failed member, and returns whether to dial that member too.
    pub(super) fn should_retry_session(&mut self) -> bool {
        self.pings_of_failed_members += 1;
        self.partial && self.pings_of_failed_members.is_multiple_of(SESSION_RETRY_EVERY)
    }
}

fn pick_neighbours(core: &Core) -> BTreeSet<NodeId> {
    let me = core.me.record.node;
    let zone = &core.me.record.zone;
    let is_zone_peer = |entry: &Entry| entry.is_live() && entry.record().zone == *zone;
    let mut picked = BTreeSet::new();

    let zone_peers = core.table.live_in(zone);
    if zone_peers > core.config.full_mesh / 4 {
        for number in ZONE_POINTS {
            picked.extend(core.table.next_after(&ring_point(&me, number), is_zone_peer));
        }
    } else if zone_peers > 0 {
        // A small zone stays a full mesh.
        picked.extend(core.table.iter().filter(|entry| is_zone_peer(entry)).map(Entry::node));
    }

    for number in CLUSTER_POINTS {
        picked.extend(core.table.next_after(&ring_point(&me, number), Entry::is_live));
    }
    picked
}

/// A place on the ring of ids: the node's own for number 0, and otherwise a hash of its id and the number.
fn ring_point(node: &NodeId, number: u8) -> NodeId {
    if number == 0 {
        return *node;
    }

    let mut hasher = blake3::Hasher::new();
    hasher.update(&node.0).update(&[number]);
    let [id @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = *hasher.finalize().as_bytes();
    NodeId(id)
}
