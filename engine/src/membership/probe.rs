//! Direct and indirect probes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Status;
use super::machine::{Membership, Timer};
use super::message::{Message, Standing, Via};
use super::table::Entry;
use crate::faults::planted;
use crate::identity::{Boot, Incarnation, NodeId};
use crate::sometimes;
use crate::time::{Instant, Wall};

/// Smaller zones are also probed from outside.
pub(super) const ZONE_MIN: usize = 3;
const WATCHERS_MIN: usize = 3;
/// Every nth probe targets any zone.
const CROSS_EVERY: u64 = 10;
const PROBES_MAX: usize = 1_024;
const DELEGATED_MAX: usize = 256;
/// Consecutive lost datagram probes before falling back to the stream.
const DATAGRAMS_MISSED_MAX: u8 = 5;
/// Consecutive lost datagram probes before trying the next address.
const UNANSWERED_MAX: u8 = 3;
const UNANSWERED_KEPT_MAX: usize = 1_024;

/// The probes in progress, and whose turn is next.
#[derive(Clone, Debug)]
pub(super) struct Prober {
    /// By sequence number, as is `delegated`.
    pending: BTreeMap<u32, Probe>,
    delegated: BTreeMap<u32, Delegated>,
    last_seq: u32,
    /// The members still to probe in this pass, the next one last.
    rotation: Vec<NodeId>,
    /// Probe intervals since startup.
    rounds: u64,
    /// The suspect or failed member that was pinged last.
    failed_cursor: NodeId,
    /// See [`Membership::poll_unanswered`].
    unanswered: BTreeSet<NodeId>,
}

#[derive(Clone, Debug)]
struct Probe {
    target: NodeId,
    sent: Instant,
    timeout: Duration,
    /// Triggered by a broken stream or reported failure; ignores local health.
    urgent: bool,
    contested: Option<Contested>,
    helpers: u32,
    nacks: u32,
    indirect: bool,
}

/// A reported failure, accepted if the member stays silent at this version.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contested {
    pub(super) standing: Standing,
    /// The probed version. The result says nothing about a later one.
    pub(super) version: (Incarnation, Boot),
}

/// A probe that this node makes for `origin`, as part of that node's indirect probe.
#[derive(Clone, Debug)]
struct Delegated {
    origin: NodeId,
    via: Via,
    seq: u32,
    target: NodeId,
}

impl Prober {
    pub(super) const fn new() -> Self {
        Self {
            pending: BTreeMap::new(),
            delegated: BTreeMap::new(),
            last_seq: 0,
            rotation: Vec::new(),
            rounds: 0,
            failed_cursor: NodeId([0; 16]),
            unanswered: BTreeSet::new(),
        }
    }

    const fn next_seq(&mut self) -> u32 {
        self.last_seq = self.last_seq.wrapping_add(1);
        self.last_seq
    }
}

impl Membership {
    pub(super) fn on_probe_due(&mut self, now: Instant) {
        self.timers.arm(Timer::Probe, now + self.config.probe_interval * self.health.slowdown());
        self.prober.rounds += 1;
        let across = self.prober.rounds.is_multiple_of(CROSS_EVERY);
        let target = if across { self.any_live() } else { self.next_in_rotation() };
        if let Some(target) = target {
            self.probe(target, false, None, now);
        }
    }

    fn any_live(&mut self) -> Option<NodeId> {
        let place = self.random.index(self.table.len());
        self.table.iter_from_position(place).find(|entry| entry.is_live()).map(Entry::node)
    }

    fn next_in_rotation(&mut self) -> Option<NodeId> {
        for _ in 0..2 {
            while let Some(node) = self.prober.rotation.pop() {
                if self.table.get(&node).is_some_and(|entry| entry.is_live() && self.watches(entry)) {
                    return Some(node);
                }
            }
            let watched = self.table.iter().filter(|entry| entry.is_live() && self.watches(entry));
            let mut round: Vec<_> = watched.map(Entry::node).collect();
            planted!(self.faults, RoundCutShort if round.len() > 1, round.pop());
            self.random.shuffle(&mut round);
            self.prober.rotation = round;
        }
        None
    }

    pub(super) fn enter_rotation(&mut self, node: NodeId) {
        let zone = self.table.get(&node).map(|entry| &entry.record().zone);
        let mine = &self.me.record.zone;
        let watched = |zone: &String| zone == mine || self.is_small(zone) || self.is_small(mine);
        let may_watch = self.is_full_mesh() || zone.is_some_and(watched);
        if may_watch && !self.prober.rotation.contains(&node) {
            let place = self.random.index(self.prober.rotation.len() + 1);
            self.prober.rotation.insert(place, node);
        }
    }

    /// Whether this node probes `entry`. Members probe their own zone, and small zones probe each other. If that gives
    /// too few probers, rendezvous hashing adds more.
    fn watches(&self, entry: &Entry) -> bool {
        let (mine, its) = (&self.me.record.zone, &entry.record().zone);
        if mine == its {
            return true;
        }
        if !self.is_small(its) {
            return self.is_small(mine) && self.in_small_zones() <= WATCHERS_MIN;
        }
        if self.is_small(mine) {
            return true;
        }
        if self.in_small_zones() > WATCHERS_MIN {
            return false;
        }
        let weight = |prober: &NodeId| {
            let mut hasher = blake3::Hasher::new();
            hasher.update(&entry.node().0).update(&prober.0);
            *hasher.finalize().as_bytes()
        };
        let me = weight(&self.me.record.node);
        let is_before = |other: &&Entry| other.is_live() && other.node() != entry.node() && weight(&other.node()) < me;
        let before = self.table.iter().filter(is_before);
        before.take(WATCHERS_MIN).count() < WATCHERS_MIN
    }

    fn in_small_zones(&self) -> usize {
        let mine = &self.me.record.zone;
        sometimes!("watched across zones");
        let own = usize::from(self.is_small(mine));
        own + self.table.zones().filter(|(zone, _)| self.is_small(zone)).map(|(_, count)| count).sum::<usize>()
    }

    pub(super) fn probe(&mut self, target: NodeId, urgent: bool, contested: Option<Contested>, now: Instant) {
        let running = self.prober.pending.iter_mut().find(|(_, probe)| probe.target == target);
        if let Some((_, probe)) = running
            && (contested.is_none() || probe.contested.is_some())
        {
            probe.urgent |= urgent;
            return;
        }
        if self.prober.pending.len() >= PROBES_MAX || !self.is_running() {
            return;
        }
        let Some(entry) = self.table.get(&target) else {
            return;
        };
        let (datagrams, stream) = (entry.link().datagrams, entry.is_open());
        let mut timeout = self.timeout_of(entry);
        if !urgent {
            timeout *= self.health.slowdown();
        }
        let seq = self.prober.next_seq();
        // Always send a datagram, or the path would never be verified.
        self.ping(target, Via::Datagram, seq, now);
        if stream && (!datagrams || urgent) {
            self.ping(target, Via::Stream, seq, now);
        }
        let probe = Probe { target, sent: now, timeout, urgent, contested, helpers: 0, nacks: 0, indirect: false };
        self.prober.pending.insert(seq, probe);
        self.timers.arm(Timer::ProbeDirect(seq), now + timeout);
    }

    fn ping(&mut self, to: NodeId, via: Via, seq: u32, now: Instant) {
        let updates = self.piggyback(&to, via, now);
        let view = self.view();
        self.send(to, via, Message::Ping { seq, view, updates });
    }

    /// Repeats a pending probe on a newly opened stream.
    pub(super) fn probe_by_stream(&mut self, peer: NodeId, now: Instant) {
        if self.is_full_mesh() {
            return;
        }
        let waiting = self.prober.pending.iter().find(|(_, probe)| probe.target == peer && probe.indirect);
        if let Some(seq) = waiting.map(|(seq, _)| *seq) {
            self.ping(peer, Via::Stream, seq, now);
        }
    }

    fn timeout_of(&self, entry: &Entry) -> Duration {
        let most = self.timeout_max(entry);
        entry.contact().rtt.map_or(most, |rtt| (rtt * 4).clamp(self.config.probe_timeout_min, most))
    }

    fn timeout_max(&self, entry: &Entry) -> Duration {
        if entry.record().zone == self.me.record.zone {
            self.config.probe_timeout_max
        } else {
            self.config.cross_zone_timeout_max
        }
    }

    pub(super) fn on_probe_direct(&mut self, seq: u32, now: Instant) {
        let Some(probe) = self.prober.pending.get(&seq) else {
            return;
        };
        let (target, contested, sent) = (probe.target, probe.contested, probe.sent);
        let Some(entry) = self.table.get(&target).filter(|entry| entry.is_live()) else {
            self.prober.pending.remove(&seq);
            return;
        };
        if let Some(Contested { standing, version }) = contested {
            let silent = entry.contact().last_seen.is_none_or(|seen| seen < sent);
            let is_current = entry.version() == version;
            planted!(self.faults, ContestOutlivesBoot, let is_current = true);
            self.prober.pending.remove(&seq);
            sometimes!("contest overtaken", silent && !is_current);
            if silent && is_current {
                sometimes!("contest lost");
                self.accept_failure(target, &standing, now);
            }
            return;
        }
        let refused = entry.link().refused && entry.link().open.is_none();
        let stream = entry.is_open();
        let wait = self.timeout_max(entry) + probe.timeout;
        if refused {
            sometimes!("probe refused");
            self.prober.pending.remove(&seq);
            self.health.note_miss(target, now);
            self.suspect(target, true, now);
            return;
        }
        if stream {
            self.ping(target, Via::Stream, seq, now);
        } else if !self.is_full_mesh() {
            self.call(target, now);
        }
        let helpers = self.helpers(&target);
        let count = u32::try_from(helpers.len()).unwrap_or(u32::MAX);
        for (helper, via) in helpers {
            self.send(helper, via, Message::PingReq { seq, target });
        }
        if let Some(probe) = self.prober.pending.get_mut(&seq) {
            probe.indirect = true;
            probe.helpers = count;
        }
        self.timers.arm(Timer::ProbeEnd(seq), now + wait);
    }

    fn helpers(&mut self, target: &NodeId) -> Vec<(NodeId, Via)> {
        let fit = |entry: &&Entry| entry.node() != *target && entry.status == Status::Alive && entry.is_reachable();
        let via = |entry: &Entry| {
            if entry.link().datagrams { Via::Datagram } else { Via::Stream }
        };
        let mut found: Vec<_> = self.table.iter().filter(fit).map(|entry| (entry.node(), via(entry))).collect();
        self.random.shuffle(&mut found);
        found.truncate(self.config.indirect_probes);
        found
    }

    pub(super) fn on_probe_end(&mut self, seq: u32, now: Instant) {
        let Some(probe) = self.prober.pending.remove(&seq) else {
            return;
        };
        planted!(self.faults, ProbeKept, self.prober.pending.insert(seq, probe.clone()));
        if probe.nacks < probe.helpers || probe.helpers == 0 {
            self.health.lower();
        }
        self.health.note_miss(probe.target, now);
        let Some(entry) = self.table.get(&probe.target) else {
            return;
        };
        let heard = entry.contact().last_seen.is_some_and(|seen| seen > probe.sent + probe.timeout);
        planted!(self.faults, SilenceUnexcused, let heard = false);
        if heard {
            sometimes!("silence excused");
            return;
        }
        // Suspect a member only after a real attempt to reach it. In a partial mesh, indirect probes count.
        let tried = !self.is_full_mesh() && probe.helpers > 0;
        if entry.is_reachable() || entry.link().failures > 0 || tried {
            let refused = entry.link().refused && entry.link().open.is_none();
            self.suspect(probe.target, refused, now);
        }
    }

    pub(super) fn on_refused(&mut self, node: NodeId, now: Instant) {
        let settled =
            self.prober.pending.iter().find(|(_, probe)| probe.target == node && probe.indirect).map(|(seq, _)| *seq);
        if let Some(seq) = settled {
            sometimes!("probe settled by refusal");
            self.prober.pending.remove(&seq);
            self.timers.disarm(&Timer::ProbeEnd(seq));
            self.health.note_miss(node, now);
            self.suspect(node, true, now);
        } else {
            self.probe(node, true, None, now);
        }
    }

    pub(super) fn on_ping(&mut self, from: NodeId, via: Via, seq: u32, now: Instant) {
        let updates = self.piggyback(&from, via, now);
        let (view, clock) = (self.view(), self.wall(now));
        self.send(from, via, Message::Ack { seq, view, clock, updates });
    }

    pub(super) fn on_ack(&mut self, from: NodeId, via: Via, seq: u32, clock: Option<Wall>, now: Instant) {
        // A reply by stream may already have finished the probe.
        if let (Via::Datagram, Some(entry)) = (via, self.table.get_mut(&from)) {
            entry.link_mut().unanswered = 0;
        }
        if self.prober.delegated.get(&seq).is_some_and(|probe| probe.target == from) {
            self.timers.disarm(&Timer::Delegated(seq));
            if let Some(probe) = self.prober.delegated.remove(&seq) {
                self.send(probe.origin, probe.via, Message::Vouch { seq: probe.seq });
            }
            return;
        }
        if self.prober.pending.get(&seq).is_none_or(|probe| probe.target != from) {
            return;
        }
        let Some(probe) = self.finish(seq, now) else {
            return;
        };
        sometimes!("contest won", probe.contested.is_some());
        sometimes!("saved by its stream", via == Via::Stream && probe.indirect);
        if via == Via::Stream && !probe.urgent {
            self.miss_datagram(from);
            self.note_unanswered(from);
        }
        let Some(entry) = self.table.get_mut(&from) else {
            return;
        };
        if via == Via::Datagram {
            entry.link_mut().datagrams_missed = 0;
        }
        if !probe.indirect {
            let sample = now.since(probe.sent);
            entry.contact_mut().rtt = Some(entry.contact().rtt.map_or(sample, |rtt| (rtt * 7 + sample) / 8));
            self.compare_clocks(&from, clock, sample, now);
        }
    }

    fn miss_datagram(&mut self, node: NodeId) {
        let Some(entry) = self.table.get_mut(&node).filter(|entry| entry.link().datagrams && entry.is_open()) else {
            return;
        };
        let link = entry.link_mut();
        link.datagrams_missed += 1;
        if link.datagrams_missed >= DATAGRAMS_MISSED_MAX {
            sometimes!("datagrams given up");
            link.datagrams = false;
            link.datagrams_missed = 0;
        }
    }

    fn note_unanswered(&mut self, node: NodeId) {
        let Some(entry) = self.table.get_mut(&node) else { return };
        let link = entry.link_mut();
        link.unanswered += 1;
        if link.unanswered >= UNANSWERED_MAX {
            link.unanswered = 0;
            link.datagram_turn = link.datagram_turn.wrapping_add(1);
            if self.prober.unanswered.len() < UNANSWERED_KEPT_MAX {
                self.prober.unanswered.insert(node);
            }
        }
    }

    /// The next member whose datagram address was rotated after repeated losses.
    pub fn poll_unanswered(&mut self) -> Option<NodeId> {
        self.prober.unanswered.pop_first()
    }

    /// How often a member's datagram address was rotated.
    #[must_use]
    pub fn datagram_turn(&self, node: &NodeId) -> usize {
        self.table.get(node).map_or(0, |entry| usize::from(entry.link().datagram_turn))
    }

    fn finish(&mut self, seq: u32, now: Instant) -> Option<Probe> {
        let probe = self.prober.pending.remove(&seq)?;
        self.timers.disarm(&Timer::ProbeDirect(seq));
        self.timers.disarm(&Timer::ProbeEnd(seq));
        self.health.note_answer(probe.target, now);
        Some(probe)
    }

    pub(super) fn on_ping_req(&mut self, origin: NodeId, via: Via, seq: u32, target: NodeId, now: Instant) {
        if target == self.me.record.node {
            self.send(origin, via, Message::Vouch { seq });
            return;
        }
        let full = self.is_full_mesh();
        let reachable = self.table.get(&target).filter(|entry| entry.is_reachable() || !full && entry.is_live());
        let Some(entry) = reachable.filter(|_| self.prober.delegated.len() < DELEGATED_MAX && self.is_running()) else {
            self.send(origin, via, Message::Nack { seq });
            return;
        };
        let timeout = self.timeout_of(entry);
        let transport = if entry.link().datagrams || !entry.is_open() { Via::Datagram } else { Via::Stream };
        let own = self.prober.next_seq();
        self.prober.delegated.insert(own, Delegated { origin, via, seq, target });
        self.ping(target, transport, own, now);
        self.timers.arm(Timer::Delegated(own), now + timeout);
    }

    pub(super) fn on_delegated_missed(&mut self, seq: u32) {
        if let Some(probe) = self.prober.delegated.remove(&seq) {
            sometimes!("helper in vain");
            self.send(probe.origin, probe.via, Message::Nack { seq: probe.seq });
        }
    }

    pub(super) fn on_indirect_ack(&mut self, from: NodeId, seq: u32, now: Instant) {
        if self.prober.pending.get(&seq).is_some_and(|probe| probe.indirect && probe.target != from) {
            sometimes!("saved by a helper");
            // Indirect acknowledgements may always beat the stream, so they count as datagram losses too.
            if let Some(probe) = self.finish(seq, now).filter(|probe| !probe.urgent) {
                self.miss_datagram(probe.target);
                self.note_unanswered(probe.target);
            }
        }
    }

    pub(super) fn on_nack(&mut self, from: NodeId, seq: u32) {
        if let Some(probe) = self.prober.pending.get_mut(&seq).filter(|probe| probe.target != from) {
            probe.nacks = probe.nacks.saturating_add(1).min(probe.helpers);
        }
    }

    /// Pings suspect and failed members in turn. Regular probes are too slow after a partition, because local health is
    /// poor.
    pub(super) fn on_failed_due(&mut self, now: Instant) {
        let missed = |entry: &Entry| matches!(entry.status, Status::Suspect | Status::Failed);
        let Some(node) = self.table.next_after(&self.prober.failed_cursor, missed) else {
            return;
        };
        sometimes!("knocked");
        self.prober.failed_cursor = node;
        let seq = self.prober.next_seq();
        self.ping(node, Via::Datagram, seq, now);
        if self.should_retry_stream() {
            self.call(node, now);
        }
        let turn = self.config.failed_probe * self.retry_slowdown();
        let wait = turn / 2;
        let spread = self.jitter(turn);
        self.timers.arm(Timer::Failed, now + wait + spread);
    }
}
