//! Checks how pairs of servers behave towards each other.
//!
//! | Rule | Checked by | When |
//! |---|---|---|
//! | A lagging server repairs. | `check_repair_progress` | periodically |
//! | A restarted server reconnects. | `check_reconnect` | periodically |
//! | A server drops a refuted accusation. | `check_accusations` | periodically |
//! | No repair begins between equal replicas. | `on_repair` | when a repair begins |
//! | A stream to a dead process does not keep out a newer one. | `on_close` | when a server closes a stream |
//!
//! The other `on_*` methods record the times from which the deadlines count. Faults suspend the deadlines:
//! `cluster.calm` knows the active faults, and which of them are *disturbances*, which may affect membership.
//!
//! In each check, `here` is the process of `node`, and `there` is that of its peer. A process's `start` counts the
//! starts of its server from 1, and `since` is the time of that start.
//!
//! A server *accuses* a member while it lists it as suspect or failed, and the member *refutes* that with a higher
//! incarnation. A *stream* is a peer session, and `boot` identifies one process of a server.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::documents::{Document, Scope};
use knot_engine::membership::Status;
use knot_engine::{Instant, NodeId, RootHash, SessionId};

use super::cluster::Cluster;
use super::routes::Routes;
use super::{SERVERS_MAX, settle};
use crate::checker;
use crate::checker::amplification::ANNOUNCE_AFTER;
use crate::checker::convergence::{Gap, STALL_MAX, root_gap};
use crate::checker::needless_repair::{NEEDLESS_AFTER, NeedlessRepairs};
use crate::checker::{Context, Facts, Invariant};
use crate::models::hostile::Hostile;
use crate::models::network::Process;
use crate::models::node::Running;
use crate::scenario::SEEDS;

/// How much earlier one end of a stream may open than the other.
const OPENING_SKEW_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Pairs {
    /// Each server's last store or repair progress.
    progress_at: BTreeMap<usize, Instant>,
    /// When each server last stored a change.
    stored_at: BTreeMap<usize, Instant>,
    last_stored_at: Instant,
    /// How often the cluster has stored nothing for so long that servers announce their roots.
    write_pauses: u64,
    /// The new stream of which an engine is being told at this moment. If the engine closes it now, it rejects it.
    opening: Option<(Process, SessionId)>,
    /// Since when some peer has known each member's address.
    discoverable_since: BTreeMap<NodeId, Instant>,
    /// When a stream last opened between each two servers although the process at its far end had died.
    stale_opened_at: BTreeMap<[usize; 2], Instant>,
    /// When a stream last opened between each two servers.
    opened_at: BTreeMap<[usize; 2], Instant>,
    /// The refuted accusations, by the server that still holds one and its subject.
    accused: BTreeMap<(usize, usize), RefutedAccusation>,
    needless: NeedlessRepairs,
    routes: Routes,
}

/// An accusation that a server still holds, although its subject has refuted it.
#[derive(Debug)]
struct RefutedAccusation {
    since: Instant,
    /// The most members that the server has accused at once since then. It pings them in turn.
    accused_max: usize,
}

impl Pairs {
    pub(super) fn set_opening(&mut self, opening: Option<(Process, SessionId)>) {
        self.opening = opening;
    }

    pub(super) fn write_pauses(&self) -> u64 {
        self.write_pauses
    }

    pub(super) fn on_progress(&mut self, node: usize, now: Instant) {
        self.progress_at.insert(node, now);
    }

    /// Records that a server has stored a change.
    pub(super) fn on_stored(&mut self, node: usize, now: Instant) {
        if now.since(self.last_stored_at) >= ANNOUNCE_AFTER {
            self.write_pauses += 1;
        }
        self.last_stored_at = now;
        self.stored_at.insert(node, now);
        self.on_progress(node, now);
    }

    pub(super) fn check_pairs<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, hostile: &Hostile) {
        if cluster.nodes.len() > SERVERS_MAX {
            return;
        }
        self.check_repair_progress(cluster, cx, hostile);
        self.track_discovery(cluster);
        self.routes.check_routes(cluster, cx);

        // The remaining deadlines assume reliable datagrams.
        if !cluster.datagrams_pass() {
            self.accused.clear();
            return;
        }
        for node in 0..cluster.nodes.len() {
            if cluster.calm.active().is_empty() {
                for other in (0..cluster.nodes.len()).filter(|other| *other != node) {
                    self.check_reconnect(cluster, cx, node, other);
                }
            }
            self.check_accusations(cluster, cx, node);
        }
    }

    /// A lagging replica must make progress.
    fn check_repair_progress<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, hostile: &Hostile) {
        let since = cluster.calm.changed_at().max(cluster.calm.last_disturbance());
        let is_calm = !cluster.calm.is_disturbed() && cluster.calm.active().is_empty();
        if !is_calm || cluster.now.since(since) < cluster.repair_begins_within() {
            return;
        }

        let is_stalled = |node: &usize| {
            let progress_at = self.progress_at.get(node).copied().unwrap_or_default();
            cluster.active(*node).is_some() && cluster.now.since(progress_at) >= STALL_MAX
        };
        let stalled: Vec<usize> = (0..cluster.nodes.len()).filter(is_stalled).collect();
        if stalled.is_empty() || root_gap(&settle::replicas(cluster, cx.facts), !hostile.has_forged()).is_none() {
            return;
        }

        let running: Vec<usize> = (0..cluster.nodes.len()).filter(|node| cluster.active(*node).is_some()).collect();
        for node in stalled {
            checker::convergence::check_stalled(cx, node, &running);
        }
    }

    /// Tracks which servers are *discoverable*: a running peer knows their current process or addresses. A restarted
    /// server can be expected to reconnect only to those.
    fn track_discovery<D: Document>(&mut self, cluster: &Cluster<D>) {
        for node in 0..cluster.nodes.len() {
            let Some(there) = cluster.active(node) else { continue };
            let id = cluster.id_of(node);
            let actual = &there.engine.me().record;

            let is_seed = node < SEEDS;
            let mut is_known = false;
            let mut is_discoverable = false;
            for other in cluster.nodes.iter().filter(|other| other.key.node_id() != id) {
                if let Some(running) = &other.running
                    && let Some((known, status)) = running.engine.record_and_status(&id)
                {
                    // Nobody calls a member that has said goodbye, unless it is a seed.
                    let is_called = is_seed || status != Status::Left;
                    is_known = true;
                    is_discoverable |= known.boot == actual.boot || (is_called && known.addresses == actual.addresses);
                }
            }

            if is_discoverable {
                self.discoverable_since.entry(id).or_insert(cluster.now);
            } else if is_known || !is_seed {
                // Peers know only an outdated address, or have forgotten a server that no configuration names.
                self.discoverable_since.remove(&id);
            }
        }
    }

    /// A restarted server must reconnect. Hostile servers are exempt, because peers disconnect them.
    fn check_reconnect<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, node: usize, other: usize) {
        if cluster.scenario.nodes[node].hostile || cluster.scenario.nodes[other].hostile {
            return;
        }
        let Some(here) = cluster.active(node) else { return };
        let Some(there) = cluster.active(other) else { return };
        let Some(discoverable_since) = self.discoverable_since.get(&cluster.id_of(other)) else { return };

        // The deadline applies only if the peer has not restarted, and no fault has changed, since this restart.
        let has_restarted = here.start > 1;
        let must_reconnect = has_restarted && there.since <= here.since && cluster.calm.changed_at() <= here.since;
        if must_reconnect
            && here.engine.stream_to(cluster.id_of(other)).is_none()
            && !self.is_opening(cluster, node, other)
        {
            let stale_opened_at = self.stale_opened_at.get(&pair(node, other)).copied().unwrap_or_default();
            let waited = cluster.now.since(here.since.max(*discoverable_since).max(stale_opened_at));
            checker::connected::check_reconnected(cx, node, other, waited);
        }
    }

    /// Whether the peer has just opened a stream, perhaps replacing one.
    fn is_opening<D: Document>(&self, cluster: &Cluster<D>, node: usize, other: usize) -> bool {
        let opened_at = self.opened_at.get(&pair(node, other));
        if opened_at.is_none_or(|at| cluster.now.since(*at) >= OPENING_SKEW_MAX) {
            return false;
        }

        let Some(there) = cluster.active(other) else { return false };
        let Some(session) = there.engine.stream_to(cluster.id_of(node)) else { return false };
        let far_end = cluster.streams.peer_process(Process { node: other, start: there.start }, session);
        far_end.is_some_and(|process| process.node == node && cluster.runs(process))
    }

    /// Records that a stream to `server` opens. A late stream from a dead process or a duplicate displaces the current
    /// one and forces a reconnect.
    pub(super) fn on_opening<D: Document>(
        &mut self,
        cluster: &Cluster<D>,
        facts: &Facts,
        to: Process,
        session: SessionId,
        server: NodeId,
    ) {
        let Some(peer) = cluster.streams.peer_process(to, session) else { return };
        let pair = pair(to.node, facts.machines.present(server).unwrap_or(peer.node));
        self.opened_at.insert(pair, cluster.now);
        if !cluster.runs(peer) {
            self.stale_opened_at.insert(pair, cluster.now);
        }
    }

    /// Checks for how long `node` has kept each accusation that its subject has refuted.
    fn check_accusations<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, node: usize) {
        let now = cluster.now;
        let Some(here) = cluster.active(node) else { return };
        if self.accused.is_empty() && !here.reported.values().copied().any(is_accused) {
            return;
        }

        let accused = here.engine.members().filter(|member| is_accused(member.status)).count();
        let refuted: Vec<usize> = (0..cluster.nodes.len()).filter(|other| is_refuted(cluster, here, *other)).collect();
        self.accused.retain(|(holder, other), _| *holder != node || refuted.contains(other));

        for other in refuted {
            let Some(there) = cluster.active(other) else { continue };
            let accusation =
                self.accused.entry((node, other)).or_insert(RefutedAccusation { since: now, accused_max: accused });
            accusation.accused_max = accusation.accused_max.max(accused);

            let lasting = now.since(accusation.since).min(cluster.both_healthy_for(here, there));
            checker::refutation::check_refutation(cx, node, other, lasting, accusation.accused_max);
        }
    }

    /// A server must not reject a running process's stream in favour of one from its previous run.
    pub(super) fn on_close<D: Document>(
        &mut self,
        cluster: &Cluster<D>,
        cx: &mut Context<'_>,
        from: Process,
        session: SessionId,
    ) {
        // Only the rejection of a new stream counts. An established one may be displaced by a dead process's stream
        // that opens late, until the peer reconnects.
        if self.opening != Some((from, session)) {
            return;
        }
        let Some(closed) = cluster.streams.peer_process(from, session).filter(|closed| cluster.runs(*closed)) else {
            return;
        };

        // A restored server may have written before it met the cluster, and is then refused for its data.
        if [from.node, closed.node].iter().any(|node| cluster.scenario.nodes[*node].own_cluster) {
            return;
        }

        // So is an empty server that has joined such a server's cluster since its restart.
        let Some(running) = cluster.nodes[from.node].running.as_ref() else { return };
        let peer = cluster.nodes[closed.node].running.as_ref();
        if peer.is_some_and(|peer| peer.engine.cluster() != running.engine.cluster()) {
            return;
        }

        let kept = running.engine.stream_to(cluster.id_of(closed.node));
        let kept = kept.and_then(|kept| cluster.streams.peer_process(from, kept));
        if let Some(kept) = kept
            && kept.node == closed.node
            && kept.start < closed.start
        {
            cx.report(Invariant::Connected, from.node, || {
                let Process { node, start } = closed;
                format!(
                    "it closes a stream to start {start} of n{node}, which runs, and keeps that to start {}",
                    kept.start
                )
            });
        }
    }

    /// Counts a repair as progress, and checks that it was needed.
    pub(super) fn on_repair<D: Document>(
        &mut self,
        cluster: &Cluster<D>,
        cx: &mut Context<'_>,
        node: usize,
        peer: NodeId,
        scope: &Scope,
    ) {
        self.on_progress(node, cluster.now);

        // Soon after a fault or a write on the peer, an outdated root may still trigger a repair.
        if cluster.calm.is_disturbed() || cluster.now.since(cluster.calm.last_disturbance()) < NEEDLESS_AFTER {
            return;
        }
        let Some(peer) = cx.facts.machines.present(peer) else { return };
        let stored_at = self.stored_at.get(&peer).copied().unwrap_or_default();
        if cluster.now.since(stored_at) < NEEDLESS_AFTER {
            return;
        }

        if let Some(root) = root_of(cluster, node, scope)
            && root_of(cluster, peer, scope) == Some(root)
        {
            self.needless.check_needless(cx, node, peer, scope, root);
        }
    }
}

/// The root of a scope on a server, if it is running and holds that scope.
fn root_of<D: Document>(cluster: &Cluster<D>, node: usize, scope: &Scope) -> Option<RootHash> {
    let scopes = cluster.nodes[node].running.as_ref()?.engine.scopes();
    scopes.into_iter().find(|status| status.scope == *scope).map(|status| status.root)
}

/// Whether `other` has refuted the accusation that `here` holds.
fn is_refuted<D: Document>(cluster: &Cluster<D>, here: &Running<D>, other: usize) -> bool {
    let Some(there) = cluster.active(other) else { return false };
    let Some((known, status)) = here.engine.record_and_status(&cluster.id_of(other)) else { return false };
    let theirs = &there.engine.me().record;
    is_accused(status) && known.boot == theirs.boot && known.incarnation < theirs.incarnation
}

/// The first stream that a full mesh lacks among the core, the servers whose faults end.
pub(super) fn stream_gap<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Option<Gap> {
    if !cluster.is_full_mesh() {
        return None;
    }

    let core: Vec<usize> = (0..cluster.nodes.len()).filter(|node| !facts.unhealed.contains(node)).collect();
    for &node in &core {
        let Some(here) = cluster.active(node) else { continue };
        for &other in &core {
            let needs_stream = other != node && cluster.active(other).is_some();
            if needs_stream && here.engine.stream_to(cluster.id_of(other)).is_none() {
                let detail = format!("it has no stream with n{other}");
                return Some(Gap { invariant: Invariant::Connected, node, detail });
            }
        }
    }
    None
}

/// The key of two servers, in either order.
fn pair(one: usize, other: usize) -> [usize; 2] {
    [one.min(other), one.max(other)]
}

fn is_accused(status: Status) -> bool {
    matches!(status, Status::Suspect | Status::Failed)
}
