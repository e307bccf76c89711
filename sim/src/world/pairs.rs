//! Periodic checks on pairs of servers.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::documents::{Document, Scope};
use knot_engine::membership::{Record, Status};
use knot_engine::{Engine, Instant, NodeId, SessionId};

use super::{SERVERS_MAX, World};
use crate::checker::{ANNOUNCE_AFTER, Invariant, NEEDLESS_AFTER, REST, root_gap};
use crate::network::Process;
use crate::node::{Running, SEEDS};
use crate::scenario::FaultKind;

/// Helpers per indirect probe.
const HELPERS: usize = 3;

/// How much earlier one end of a stream may open.
const OPENING: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Pairs {
    /// Indices of active faults.
    active: Vec<usize>,
    /// When one last began or ended.
    changed_at: Instant,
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
}

impl Pairs {
    /// A permanent fault is the new baseline, not an active fault.
    pub(super) fn fault_begins(&mut self, index: usize, ends: bool, now: Instant) {
        self.active.extend(ends.then_some(index));
        self.changed_at = now;
    }

    pub(super) fn fault_ends(&mut self, index: usize, now: Instant) {
        if let Some(at) = self.active.iter().position(|active| *active == index) {
            self.active.remove(at);
        }
        self.changed_at = now;
    }

    pub(super) fn changed_at(&self) -> Instant {
        self.changed_at
    }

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
}

impl<D: Document> World<D> {
    /// The server's process, unless it is about to stop.
    pub(super) fn active(&self, node: usize) -> Option<&Running<D>> {
        self.nodes[node].running.as_ref().filter(|running| !running.engine.has_left())
    }

    pub(super) fn id_of(&self, node: usize) -> NodeId {
        self.nodes[node].key.node_id()
    }

    /// Time since either server started or any fault changed.
    pub(super) fn both_healthy_for(&self, one: &Running<D>, other: &Running<D>) -> Duration {
        self.now.since(one.since.max(other.since).max(self.pairs.changed_at))
    }

    /// Whether all active faults match.
    pub(super) fn has_only_faults(&self, is_such: impl Fn(&FaultKind) -> bool) -> bool {
        self.pairs.active.iter().all(|index| is_such(&self.scenario.faults[*index].kind))
    }

    /// Whether datagrams are reliable and timely in a full mesh; streams may stall.
    pub(super) fn datagrams_pass(&self) -> bool {
        let usual = &self.scenario.network;
        let narrow = usual.links.iter().any(|link| link.bytes_per_s.is_some());
        self.has_only_faults(|kind| matches!(kind, FaultKind::StreamsStall { .. }))
            && self.scenario.core.is_empty()
            && usual.loss_per_mille_most() == 0
            && !narrow
            && self.is_full_mesh()
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.pairs.active.is_empty() && self.datagrams_pass()
    }

    /// Leaves a margin for replaced machines, which stay in the member table.
    pub(super) fn is_full_mesh(&self) -> bool {
        2 * self.nodes.len() <= self.scenario.bounds.full_mesh
    }

    pub(super) fn check_pairs(&mut self) {
        if self.nodes.len() > SERVERS_MAX {
            return;
        }
        self.check_repair_progress();
        self.track_discovery();
        self.check_routes();
        if !self.datagrams_pass() {
            self.pairs.accused.clear();
            return;
        }
        for node in 0..self.nodes.len() {
            if self.pairs.active.is_empty() {
                (0..self.nodes.len())
                    .filter(|other| *other != node)
                    .for_each(|other| self.check_reconnect(node, other));
            }
            self.check_accusations(node);
        }
    }

    /// A lagging replica must make progress.
    fn check_repair_progress(&mut self) {
        let since = self.pairs.changed_at.max(self.last_disturbance());
        if self.is_disturbed() || !self.pairs.active.is_empty() || self.now.since(since) < REST {
            return;
        }
        let moved = |node: &usize| self.pairs.progress_at.get(node).copied().unwrap_or_default();
        let rests = |node: &usize| self.active(*node).is_some() && self.now.since(moved(node)) >= REST;
        let resting: Vec<usize> = (0..self.nodes.len()).filter(rests).collect();
        if resting.is_empty() || root_gap(&self.replicas(), !self.hostile.has_forged()).is_none() {
            return;
        }
        let running: Vec<usize> = (0..self.nodes.len()).filter(|node| self.active(*node).is_some()).collect();
        for node in resting {
            self.checkers.check_rest(node, &running, self.now);
        }
    }

    /// Tracks which servers are discoverable. A server is not if it never met a peer, if peers know only its old or its
    /// duplicate's address, or if restored peers have forgotten it and it is not a seed.
    fn track_discovery(&mut self) {
        for node in 0..self.nodes.len() {
            let Some(there) = self.active(node) else { continue };
            let (id, theirs) = (self.id_of(node), &there.engine.me().record);
            let others = self.nodes.iter().filter(|other| other.key.node_id() != id);
            let others = others.filter_map(|other| other.running.as_ref()?.engine.record_and_status(&id));
            let is_found = |known: &Record| known.boot == theirs.boot || known.addresses == theirs.addresses;
            let known: Vec<bool> = others.map(|(known, _)| is_found(known)).collect();
            if known.contains(&true) {
                self.pairs.met_at.entry(id).or_insert(self.now);
            } else if !known.is_empty() || node >= SEEDS {
                self.pairs.met_at.remove(&id);
            }
        }
    }

    /// A restarted server must reconnect. Hostile servers are exempt, because peers disconnect them.
    fn check_reconnect(&mut self, node: usize, other: usize) {
        if self.scenario.nodes[node].hostile || self.scenario.nodes[other].hostile {
            return;
        }
        let (Some(here), Some(there)) = (self.active(node), self.active(other)) else { return };
        let Some(met_at) = self.pairs.met_at.get(&self.id_of(other)) else { return };
        let again = here.start > 1 && there.since <= here.since && self.pairs.changed_at <= here.since;
        if again && here.engine.stream_to(self.id_of(other)).is_none() && !self.is_opening(node, other) {
            let late_at = self.pairs.late_at.get(&pair(node, other)).copied().unwrap_or_default();
            let waited = self.now.since(here.since.max(*met_at).max(late_at));
            self.checkers.check_reconnected(node, other, waited, self.now);
        }
    }

    /// Whether the peer has just opened a stream, perhaps replacing one.
    fn is_opening(&self, node: usize, other: usize) -> bool {
        let opened_at = self.pairs.opened_at.get(&pair(node, other));
        let Some(there) = self.active(other).filter(|_| opened_at.is_some_and(|at| self.now.since(*at) < OPENING))
        else {
            return false;
        };
        let theirs = there.engine.stream_to(self.id_of(node)).zip(self.process_of(other));
        let peer = theirs.and_then(|(session, process)| self.streams.peer_process(process, session));
        peer.is_some_and(|peer| peer.node == node && self.runs(peer))
    }

    /// A late stream from a dead process or a duplicate displaces the current one and forces a reconnect.
    pub(super) fn on_opening(&mut self, to: Process, session: SessionId, server: NodeId) {
        let Some(peer) = self.streams.peer_process(to, session) else { return };
        let pair = pair(to.node, self.checkers.present(server).unwrap_or(peer.node));
        self.pairs.opened_at.insert(pair, self.now);
        if !self.runs(peer) {
            self.pairs.late_at.insert(pair, self.now);
        }
    }

    fn check_accusations(&mut self, node: usize) {
        let now = self.now;
        let Some(here) = self.active(node) else { return };
        if self.pairs.accused.is_empty() && !here.reported.values().copied().any(is_accused) {
            return;
        }
        let accused = here.engine.members().filter(|member| is_accused(member.status)).count();
        let refuted: Vec<usize> = (0..self.nodes.len()).filter(|other| self.is_refuted(here, *other)).collect();
        let healthy_for: BTreeMap<usize, Duration> = refuted
            .iter()
            .filter_map(|other| Some((*other, self.both_healthy_for(here, self.active(*other)?))))
            .collect();
        self.pairs.accused.retain(|(of, other), _| *of != node || refuted.contains(other));
        for (other, healthy_for) in healthy_for {
            let (since, most) = self.pairs.accused.entry((node, other)).or_insert((now, accused));
            *most = accused.max(*most);
            let (lasting, most) = (now.since(*since).min(healthy_for), *most);
            self.checkers.check_denial((node, other), lasting, most, now);
        }
    }

    /// Whether `other` has refuted the accusation that `here` holds.
    fn is_refuted(&self, here: &Running<D>, other: usize) -> bool {
        let Some(there) = self.active(other) else { return false };
        let Some((known, status)) = here.engine.record_and_status(&self.id_of(other)) else { return false };
        let theirs = &there.engine.me().record;
        is_accused(status) && known.boot == theirs.boot && known.incarnation < theirs.incarnation
    }

    /// A server must not reject a running process's stream in favour of one from its previous run.
    pub(super) fn on_close(&mut self, from: Process, session: SessionId) {
        // A previous run's stream that opens late may replace a newer one until the peer reconnects.
        if self.pairs.opening != Some((from, session)) {
            return;
        }
        let Some(closed) = self.streams.peer_process(from, session).filter(|closed| self.runs(*closed)) else { return };
        let Some(running) = self.nodes[from.node].running.as_ref() else { return };
        let kept = running.engine.stream_to(self.id_of(closed.node));
        let kept = kept.and_then(|kept| self.streams.peer_process(from, kept));
        if let Some(kept) = kept.filter(|kept| kept.node == closed.node && kept.start < closed.start) {
            self.checkers.report(Invariant::Connected, self.now, from.node, || {
                let Process { node, start } = closed;
                format!(
                    "it closes a stream to start {start} of n{node}, which runs, and keeps that to start {}",
                    kept.start
                )
            });
        }
    }

    pub(super) fn on_repair(&mut self, node: usize, peer: NodeId, scope: &Scope) {
        self.pairs.moves(node, self.now);
        let calm = !self.is_disturbed() && self.now.since(self.last_disturbance()) >= NEEDLESS_AFTER;
        let Some(peer) = self.checkers.present(peer).filter(|_| calm) else { return };
        let stored_at = self.pairs.stored_at.get(&peer).copied().unwrap_or_default();
        if self.now.since(stored_at) < NEEDLESS_AFTER {
            return;
        }
        let root = |node: usize| {
            let scopes = self.nodes[node].running.as_ref()?.engine.scopes();
            scopes.into_iter().find(|known| known.scope == *scope).map(|known| known.root)
        };
        if let (Some(here), Some(there)) = (root(node), root(peer))
            && here == there
        {
            self.checkers.check_needless((node, peer), scope, here, self.now);
        }
    }

    /// Like [`Self::joined_for`], if the cluster is so small that indirect probes use every helper.
    pub(super) fn reached_for(&self, observer: usize, subject: usize) -> Option<Duration> {
        let all_help = self.nodes.len() <= HELPERS + 2;
        self.joined_for(observer, subject).filter(|_| all_help)
    }

    /// How long a relay has been available, if two-way partitions are the only faults.
    pub(super) fn joined_for(&self, observer: usize, subject: usize) -> Option<Duration> {
        let cuts_alone = self.has_only_faults(|kind| matches!(kind, FaultKind::Partition { one_way: false, .. }));
        if !cuts_alone || !self.is_full_mesh() || !self.scenario.core.is_empty() {
            return None;
        }
        let helps = |helper: &usize| {
            let reaches = |node: usize| !self.links.is_blocked(*helper, node) && !self.links.is_blocked(node, *helper);
            *helper != observer && *helper != subject && reaches(observer) && reaches(subject)
        };
        let ran = |helper: usize| Some(self.active(helper)?.since);
        let helped = (0..self.nodes.len()).filter(helps).filter_map(ran).min()?;
        Some(self.now.since(helped.max(self.pairs.changed_at)))
    }

    /// The first stream missing from a full mesh.
    pub(super) fn stream_gap(&self) -> Option<(Invariant, usize, String)> {
        if !self.is_full_mesh() {
            return None;
        }
        let inside: Vec<usize> = (0..self.nodes.len()).filter(|node| !self.checkers.outside.contains(node)).collect();
        let lacks = |engine: &Engine<D>, other: usize| {
            self.active(other).is_some() && engine.stream_to(self.id_of(other)).is_none()
        };
        inside.iter().find_map(|&node| {
            let engine = &self.active(node)?.engine;
            let other = inside.iter().copied().find(|&other| other != node && lacks(engine, other))?;
            Some((Invariant::Connected, node, format!("it has no stream with n{other}")))
        })
    }
}

fn pair(one: usize, other: usize) -> [usize; 2] {
    [one.min(other), one.max(other)]
}

fn is_accused(status: Status) -> bool {
    matches!(status, Status::Suspect | Status::Failed)
}
