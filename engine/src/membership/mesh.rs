//! Selects the members to keep streams with.
//!
//! A small cluster is a full mesh. In a large cluster each node keeps a few neighbours and opens other streams on
//! demand. A full mesh would grow quadratically. The engine closes idle on-demand streams.
//!
//! Ids are hashes and form a ring. A node's successors, in its zone and overall, keep the graph connected. The
//! successors of a few hashed points keep its diameter small. A join or leave affects only a few nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Status;
use super::machine::{Membership, Timer};
use super::table::Entry;
use crate::identity::{NodeId, Span};
use crate::time::Instant;

/// The first member after each ring point becomes a neighbour. Point 0 is the node itself.
const ZONE_POINTS: [u8; 3] = [0, 1, 2];
const FAR_POINTS: [u8; 2] = [0, 3];
/// Limit on pending on-demand streams.
const REQUESTS_MAX: usize = 256;
const UPDATE_DELAY: Duration = Duration::from_millis(500);
/// Above this cluster size, periodic retries slow down to keep their total rate constant.
const FULL_RATE_MEMBERS_MAX: usize = 64;
/// Every nth ping of a failed member also tries a stream, in case datagrams are blocked.
const STREAM_RETRY_EVERY: u64 = 8;
/// How long views must differ before a sync.
const DIFFERS_FOR: Duration = Duration::from_secs(3);
const MESH_SYNC_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub(super) struct Mesh {
    partial: bool,
    neighbours: BTreeSet<NodeId>,
    /// Targets of on-demand streams.
    requested: BTreeSet<NodeId>,
    failed_pings: u64,
    /// Whether any datagram has arrived.
    datagrams: bool,
    /// Since when every received view has differed.
    differs: Option<Instant>,
    compared: Option<Instant>,
}

impl Membership {
    /// Whether this node keeps a stream to every reachable member.
    #[must_use]
    pub const fn is_full_mesh(&self) -> bool {
        !self.mesh.partial
    }

    /// Whether the stream to `node` stays open when idle.
    #[must_use]
    pub fn is_neighbour(&self, node: &NodeId) -> bool {
        self.is_full_mesh() || self.mesh.neighbours.contains(node)
    }

    /// Live peers of `zone` within `span`, in ring order.
    pub fn live_in_span<'a>(&'a self, span: &Span, zone: &'a str) -> impl Iterator<Item = NodeId> + 'a {
        let span = *span;
        let of_zone = move |entry: &&Entry| entry.is_live() && entry.record().zone == zone;
        let within = self.table.iter_from(span.from).take_while(move |entry| span.holds(&entry.node()));
        within.filter(of_zone).map(Entry::node)
    }

    /// Live peers per zone.
    pub fn zones(&self) -> impl Iterator<Item = (&str, usize)> {
        self.table.zones()
    }

    /// Whether a peer is alive and not suspect.
    #[must_use]
    pub fn is_alive(&self, node: &NodeId) -> bool {
        self.table.get(node).is_some_and(|entry| entry.status == Status::Alive)
    }

    /// Makes one attempt to connect to a member, unless connected or connecting.
    pub fn call(&mut self, node: NodeId, now: Instant) {
        let Some(entry) = self.table.get(&node) else { return };
        let is_possible = !entry.is_open() && entry.status != Status::Left && self.is_running();
        if is_possible && !self.attempts.is_connecting(&node) && self.mesh.requested.len() < REQUESTS_MAX {
            self.mesh.requested.insert(node);
            self.timers.arm_by(Timer::Connect(node), now);
        }
    }

    pub(super) fn wants_stream(&self, node: &NodeId) -> bool {
        self.is_neighbour(node) || self.mesh.requested.contains(node)
    }

    pub(super) fn clear_stream_request(&mut self, node: &NodeId) {
        self.mesh.requested.remove(node);
    }

    pub(super) fn update_mesh(&mut self, now: Instant) {
        // Hysteresis avoids flapping at the threshold.
        let full = self.config.full_mesh;
        let most = if self.mesh.partial { full - full / 4 } else { full };
        let partial = self.live() > most;
        let was_partial = std::mem::replace(&mut self.mesh.partial, partial);
        if self.mesh.partial || was_partial {
            self.timers.arm_by(Timer::Mesh, now + UPDATE_DELAY);
        }
    }

    pub(super) fn on_mesh_due(&mut self, now: Instant) {
        let wanted: Vec<NodeId> = if self.mesh.partial {
            self.mesh.neighbours = self.pick_neighbours();
            self.mesh.neighbours.iter().copied().collect()
        } else {
            self.mesh.neighbours.clear();
            self.table.iter().filter(|entry| entry.status != Status::Left).map(Entry::node).collect()
        };
        for node in wanted {
            if !self.timers.is_armed(&Timer::Connect(node)) {
                self.schedule_route_upgrade(node, now);
                self.schedule_connect(node, false, now);
            }
        }
    }

    fn pick_neighbours(&self) -> BTreeSet<NodeId> {
        let (me, zone) = (self.me.record.node, &self.me.record.zone);
        let of_zone = |entry: &Entry| entry.is_live() && entry.record().zone == *zone;
        let mut picked = BTreeSet::new();
        let of_mine = self.table.live_in(zone);
        if of_mine > self.config.full_mesh / 4 {
            picked.extend(ZONE_POINTS.into_iter().filter_map(|at| self.table.next_after(&point(&me, at), of_zone)));
        } else if of_mine > 0 {
            picked.extend(self.table.iter().filter(|entry| of_zone(entry)).map(Entry::node));
        }
        picked.extend(FAR_POINTS.into_iter().filter_map(|at| self.table.next_after(&point(&me, at), Entry::is_live)));
        picked
    }

    pub(super) fn note_datagram(&mut self) {
        self.mesh.datagrams = true;
    }

    /// Samples gossip targets. The first is known to be reachable.
    pub(super) fn sample_gossip_targets(&mut self, count: usize) -> BTreeSet<NodeId> {
        let datagrams = self.mesh.datagrams;
        let places: Vec<usize> = (0..count).map(|_| self.random.index(self.table.len())).collect();
        let pick = |(at, place): (usize, usize)| {
            let fits = |entry: &&Entry| entry.is_live() && (datagrams && at > 0 || entry.is_reachable());
            self.table.iter_from_position(place).find(fits).map(Entry::node)
        };
        places.into_iter().enumerate().filter_map(pick).collect()
    }

    /// Probes rarely repeat a target here, so differences count across members.
    pub(super) fn compare_view_in_partial_mesh(&mut self, from: NodeId, differs: bool, now: Instant) {
        if !differs {
            self.mesh.differs = None;
            return;
        }
        let since = *self.mesh.differs.get_or_insert(now);
        let pause = self.mesh.compared.is_some_and(|compared| now.since(compared) < MESH_SYNC_INTERVAL);
        if now.since(since) < DIFFERS_FOR || pause || !self.is_running() {
            return;
        }
        self.mesh.compared = Some(now);
        self.mesh.differs = None;
        if self.table.get(&from).is_some_and(Entry::is_open) {
            self.send_digest(from, true, now);
        } else {
            // Opening a stream starts a sync.
            self.call(from, now);
        }
    }

    /// Makes the next differing view trigger a sync.
    pub(super) fn request_sync(&mut self) {
        self.mesh.differs = Some(Instant::ZERO);
    }

    pub(super) fn retry_slowdown(&self) -> u32 {
        u32::try_from(self.live() / FULL_RATE_MEMBERS_MAX).unwrap_or(u32::MAX).max(1)
    }

    pub(super) fn should_retry_stream(&mut self) -> bool {
        self.mesh.failed_pings += 1;
        self.mesh.partial && self.mesh.failed_pings.is_multiple_of(STREAM_RETRY_EVERY)
    }
}

fn point(node: &NodeId, at: u8) -> NodeId {
    if at == 0 {
        return *node;
    }
    let mut hasher = blake3::Hasher::new();
    hasher.update(&node.0).update(&[at]);
    let [id @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = *hasher.finalize().as_bytes();
    NodeId(id)
}
