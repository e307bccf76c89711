//! Periodic checks on pairs of servers.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::documents::{Document, Scope};
use knot_engine::membership::{Record, Status};
use knot_engine::{Engine, Instant, NodeId, SessionId};

use super::cluster::Cluster;
use super::routes::Routes;
use super::{SERVERS_MAX, settle};
use crate::checker;
use crate::checker::amplification::ANNOUNCE_AFTER;
use crate::checker::convergence::{REST, root_gap};
use crate::checker::needless_repair::{NEEDLESS_AFTER, Needless};
use crate::checker::{Context, Facts, Invariant};
use crate::models::hostile::Hostile;
use crate::models::network::Process;
use crate::models::node::Running;
use crate::scenario::SEEDS;

/// How much earlier one end of a stream may open.
const OPENING: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Pairs {
    /// Each server's last store or repair progress.
    progress_at: BTreeMap<usize, Instant>,
    /// When each server last stored a change.
    stored_at: BTreeMap<usize, Instant>,
    last_stored_at: Instant,
    /// Write pauses long enough to trigger root announcements.
    rests: u64,
    /// The stream for which `Opened` is being delivered.
    opening: Option<(Process, SessionId)>,
    /// Since when some peer has known each member's address.
    met_at: BTreeMap<NodeId, Instant>,
    /// When a dead process's stream last opened late.
    late_at: BTreeMap<[usize; 2], Instant>,
    opened_at: BTreeMap<[usize; 2], Instant>,
    /// Refuted accusations: since when, and the peak number of accused members.
    accused: BTreeMap<(usize, usize), (Instant, usize)>,
    needless: Needless,
    routes: Routes,
}

impl Pairs {
    pub(super) fn opens(&mut self, opening: Option<(Process, SessionId)>) {
        self.opening = opening;
    }

    pub(super) fn rests(&self) -> u64 {
        self.rests
    }

    pub(super) fn moves(&mut self, node: usize, now: Instant) {
        self.progress_at.insert(node, now);
    }

    pub(super) fn stores(&mut self, node: usize, now: Instant) {
        self.rests += u64::from(now.since(self.last_stored_at) >= ANNOUNCE_AFTER);
        self.last_stored_at = now;
        self.stored_at.insert(node, now);
        self.moves(node, now);
    }

    pub(super) fn check_pairs<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, hostile: &Hostile) {
        if cluster.nodes.len() > SERVERS_MAX {
            return;
        }
        self.check_repair_progress(cluster, cx, hostile);
        self.track_discovery(cluster);
        self.routes.check_routes(cluster, cx);
        if !cluster.datagrams_pass() {
            self.accused.clear();
            return;
        }
        for node in 0..cluster.nodes.len() {
            if cluster.calm.active().is_empty() {
                (0..cluster.nodes.len())
                    .filter(|other| *other != node)
                    .for_each(|other| self.check_reconnect(cluster, cx, node, other));
            }
            self.check_accusations(cluster, cx, node);
        }
    }

    /// A lagging replica must make progress.
    fn check_repair_progress<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, hostile: &Hostile) {
        let since = cluster.calm.changed_at().max(cluster.calm.last_disturbance());
        if cluster.calm.is_disturbed() || !cluster.calm.active().is_empty() || cluster.now.since(since) < REST {
            return;
        }
        let moved = |node: &usize| self.progress_at.get(node).copied().unwrap_or_default();
        let rests = |node: &usize| cluster.active(*node).is_some() && cluster.now.since(moved(node)) >= REST;
        let resting: Vec<usize> = (0..cluster.nodes.len()).filter(rests).collect();
        if resting.is_empty() || root_gap(&settle::replicas(cluster, cx.facts), !hostile.has_forged()).is_none() {
            return;
        }
        let running: Vec<usize> = (0..cluster.nodes.len()).filter(|node| cluster.active(*node).is_some()).collect();
        for node in resting {
            checker::convergence::check_rest(cx, node, &running);
        }
    }

    /// Tracks which servers are discoverable. A server is not if it never met a peer, if peers know only its old or its
    /// duplicate's address, or if restored peers have forgotten it and it is not a seed.
    fn track_discovery<D: Document>(&mut self, cluster: &Cluster<D>) {
        for node in 0..cluster.nodes.len() {
            let Some(there) = cluster.active(node) else { continue };
            let (id, theirs) = (cluster.id_of(node), &there.engine.me().record);
            let others = cluster.nodes.iter().filter(|other| other.key.node_id() != id);
            let others = others.filter_map(|other| other.running.as_ref()?.engine.record_and_status(&id));
            let is_found = |known: &Record| known.boot == theirs.boot || known.addresses == theirs.addresses;
            let known: Vec<bool> = others.map(|(known, _)| is_found(known)).collect();
            if known.contains(&true) {
                self.met_at.entry(id).or_insert(cluster.now);
            } else if !known.is_empty() || node >= SEEDS {
                self.met_at.remove(&id);
            }
        }
    }

    /// A restarted server must reconnect. Hostile servers are exempt, because peers disconnect them.
    fn check_reconnect<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, node: usize, other: usize) {
        if cluster.scenario.nodes[node].hostile || cluster.scenario.nodes[other].hostile {
            return;
        }
        let (Some(here), Some(there)) = (cluster.active(node), cluster.active(other)) else { return };
        let Some(met_at) = self.met_at.get(&cluster.id_of(other)) else { return };
        let again = here.start > 1 && there.since <= here.since && cluster.calm.changed_at() <= here.since;
        if again && here.engine.stream_to(cluster.id_of(other)).is_none() && !self.is_opening(cluster, node, other) {
            let late_at = self.late_at.get(&pair(node, other)).copied().unwrap_or_default();
            let waited = cluster.now.since(here.since.max(*met_at).max(late_at));
            checker::connected::check_reconnected(cx, node, other, waited);
        }
    }

    /// Whether the peer has just opened a stream, perhaps replacing one.
    fn is_opening<D: Document>(&self, cluster: &Cluster<D>, node: usize, other: usize) -> bool {
        let opened_at = self.opened_at.get(&pair(node, other));
        let Some(there) =
            cluster.active(other).filter(|_| opened_at.is_some_and(|at| cluster.now.since(*at) < OPENING))
        else {
            return false;
        };
        let theirs = there.engine.stream_to(cluster.id_of(node)).zip(cluster.process_of(other));
        let peer = theirs.and_then(|(session, process)| cluster.streams.peer_process(process, session));
        peer.is_some_and(|peer| peer.node == node && cluster.runs(peer))
    }

    /// A late stream from a dead process or a duplicate displaces the current one and forces a reconnect.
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
            self.late_at.insert(pair, cluster.now);
        }
    }

    fn check_accusations<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, node: usize) {
        let now = cluster.now;
        let Some(here) = cluster.active(node) else { return };
        if self.accused.is_empty() && !here.reported.values().copied().any(is_accused) {
            return;
        }
        let accused = here.engine.members().filter(|member| is_accused(member.status)).count();
        let refuted: Vec<usize> = (0..cluster.nodes.len()).filter(|other| is_refuted(cluster, here, *other)).collect();
        let healthy_for: BTreeMap<usize, Duration> = refuted
            .iter()
            .filter_map(|other| Some((*other, cluster.both_healthy_for(here, cluster.active(*other)?))))
            .collect();
        self.accused.retain(|(of, other), _| *of != node || refuted.contains(other));
        for (other, healthy_for) in healthy_for {
            let (since, most) = self.accused.entry((node, other)).or_insert((now, accused));
            *most = accused.max(*most);
            let (lasting, most) = (now.since(*since).min(healthy_for), *most);
            checker::refutation::check_denial(cx, (node, other), lasting, most);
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
        // A previous run's stream that opens late may replace a newer one until the peer reconnects.
        if self.opening != Some((from, session)) {
            return;
        }
        let Some(closed) = cluster.streams.peer_process(from, session).filter(|closed| cluster.runs(*closed)) else {
            return;
        };
        let Some(running) = cluster.nodes[from.node].running.as_ref() else { return };
        let kept = running.engine.stream_to(cluster.id_of(closed.node));
        let kept = kept.and_then(|kept| cluster.streams.peer_process(from, kept));
        if let Some(kept) = kept.filter(|kept| kept.node == closed.node && kept.start < closed.start) {
            cx.report(Invariant::Connected, from.node, || {
                let Process { node, start } = closed;
                format!(
                    "it closes a stream to start {start} of n{node}, which runs, and keeps that to start {}",
                    kept.start
                )
            });
        }
    }

    pub(super) fn on_repair<D: Document>(
        &mut self,
        cluster: &Cluster<D>,
        cx: &mut Context<'_>,
        node: usize,
        peer: NodeId,
        scope: &Scope,
    ) {
        self.moves(node, cluster.now);
        let calm = !cluster.calm.is_disturbed() && cluster.now.since(cluster.calm.last_disturbance()) >= NEEDLESS_AFTER;
        let Some(peer) = cx.facts.machines.present(peer).filter(|_| calm) else { return };
        let stored_at = self.stored_at.get(&peer).copied().unwrap_or_default();
        if cluster.now.since(stored_at) < NEEDLESS_AFTER {
            return;
        }
        let root = |node: usize| {
            let scopes = cluster.nodes[node].running.as_ref()?.engine.scopes();
            scopes.into_iter().find(|known| known.scope == *scope).map(|known| known.root)
        };
        if let (Some(here), Some(there)) = (root(node), root(peer))
            && here == there
        {
            self.needless.check_needless(cx, (node, peer), scope, here);
        }
    }
}

/// Whether `other` has refuted the accusation that `here` holds.
fn is_refuted<D: Document>(cluster: &Cluster<D>, here: &Running<D>, other: usize) -> bool {
    let Some(there) = cluster.active(other) else { return false };
    let Some((known, status)) = here.engine.record_and_status(&cluster.id_of(other)) else { return false };
    let theirs = &there.engine.me().record;
    is_accused(status) && known.boot == theirs.boot && known.incarnation < theirs.incarnation
}

/// The first stream missing from a full mesh.
pub(super) fn stream_gap<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Option<(Invariant, usize, String)> {
    if !cluster.is_full_mesh() {
        return None;
    }
    let inside: Vec<usize> = (0..cluster.nodes.len()).filter(|node| !facts.outside.contains(node)).collect();
    let lacks = |engine: &Engine<D>, other: usize| {
        cluster.active(other).is_some() && engine.stream_to(cluster.id_of(other)).is_none()
    };
    inside.iter().find_map(|&node| {
        let engine = &cluster.active(node)?.engine;
        let other = inside.iter().copied().find(|&other| other != node && lacks(engine, other))?;
        Some((Invariant::Connected, node, format!("it has no stream with n{other}")))
    })
}

fn pair(one: usize, other: usize) -> [usize; 2] {
    [one.min(other), one.max(other)]
}

fn is_accused(status: Status) -> bool {
    matches!(status, Status::Suspect | Status::Failed)
}
