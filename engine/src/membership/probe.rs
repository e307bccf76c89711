//! Direct and indirect probes.
//!
//! A *probe* first pings its target directly. If that times out, it asks a few other members to ping the target too.
//! Each of these helpers replies with a vouch if the target has answered it, and otherwise with a nack.
//!
//! The [`Prober`] changes no member's status. It returns a [`ProbeFailure`], and its caller raises the suspicion.
//!
//! The [`Rotation`] chooses the targets of routine probes. Other probes verify a failure that another node has
//! reported.
//!
//! A routine probe that succeeds only on a session or through a helper has lost its datagram. After a few such losses,
//! this node tries the member's next address. After a few more, it falls back to the session.

mod rotation;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::rotation::Rotation;
use super::Status;
use super::clock::Clock;
use super::core::{Core, Timer};
use super::dialer::Dialer;
use super::entry::{Entry, Version};
use super::gossip::Queue;
use super::health::LocalHealth;
use super::mesh::Mesh;
use super::message::{Message, Standing, Via};
use crate::faults::planted;
use crate::identity::NodeId;
use crate::sometimes;
use crate::time::{Instant, Wall};

const PROBES_MAX: usize = 1_024;
const DELEGATED_MAX: usize = 256;
/// Consecutive lost datagram probes before falling back to the session.
const LOSSES_WHILE_VERIFIED_MAX: u8 = 5;
/// Consecutive lost datagram probes before trying the next address.
const LOSSES_AT_ADDRESS_MAX: u8 = 3;
const READDRESSED_MAX: usize = 1_024;
/// A new sample makes up one part in this many of the smoothed round-trip time, as in TCP.
const RTT_SMOOTHING: u32 = 8;
/// The direct phase lasts this many round trips, within the configured bounds.
const TIMEOUT_RTTS: u32 = 4;

/// The probes in progress, and whose turn is next.
#[derive(Clone, Debug)]
pub(super) struct Prober {
    /// This node's own probes, by sequence number.
    pending: BTreeMap<u32, Probe>,
    /// The probes for which this node is a helper, by the sequence number of its ping.
    delegated: BTreeMap<u32, Delegated>,
    last_seq: u32,
    rotation: Rotation,
    /// The suspect or failed member that was pinged last.
    failed_cursor: NodeId,
    /// The members for which this node has moved on to the next datagram address, until the driver takes them.
    readdressed: BTreeSet<NodeId>,
}

/// The lower parts, which the prober borrows while it handles an event.
pub(super) struct ProbeContext<'a> {
    pub(super) core: &'a mut Core,
    pub(super) mesh: &'a mut Mesh,
    pub(super) dialer: &'a Dialer,
    pub(super) gossip: &'a mut Queue,
    pub(super) health: &'a mut LocalHealth,
    pub(super) clock: &'a mut Clock,
}

/// The result of a probe that has failed.
#[derive(Clone, Copy, Debug)]
pub(super) enum ProbeFailure {
    /// The member is suspect. `refused` means that its host has refused a connection.
    Unanswered { node: NodeId, refused: bool },
    /// The member stayed silent, so the reported failure holds.
    ContestLost { node: NodeId, standing: Standing },
}

/// Why a member is probed.
#[derive(Clone, Copy, Debug)]
pub(super) enum ProbeKind {
    /// Poor local health stretches the timeout.
    Routine,
    /// There is a sign of trouble, such as a broken session. The probe uses both transports and ignores local health.
    Urgent,
    /// An urgent probe that verifies a reported failure. It has no indirect phase.
    Contest(Contested),
}

#[derive(Clone, Debug)]
struct Probe {
    target: NodeId,
    sent: Instant,
    timeout: Duration,
    /// Triggered by a broken session or reported failure; ignores local health.
    urgent: bool,
    contested: Option<Contested>,
    /// How many helpers were asked, and how many of them have reported a failure.
    helpers: u32,
    nacks: u32,
    /// Whether the indirect phase has begun.
    indirect: bool,
}

/// A reported failure, accepted if the member stays silent at this version.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contested {
    pub(super) standing: Standing,
    /// The probed version. The result says nothing about a later one.
    pub(super) version: Version,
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
            rotation: Rotation::new(),
            failed_cursor: NodeId([0; 16]),
            readdressed: BTreeSet::new(),
        }
    }

    const fn next_seq(&mut self) -> u32 {
        self.last_seq = self.last_seq.wrapping_add(1);
        self.last_seq
    }

    pub(super) fn on_probe_due(&mut self, cx: &mut ProbeContext<'_>, now: Instant) {
        cx.core.timers.arm(Timer::Probe, now + cx.core.config.probe_interval * cx.health.slowdown());
        if let Some(target) = self.rotation.next_target(cx.core) {
            self.probe(cx, target, ProbeKind::Routine, now);
        }
    }

    /// Makes a member a target of routine probes.
    pub(super) fn enter_rotation(&mut self, cx: &mut ProbeContext<'_>, node: NodeId) {
        self.rotation.insert(cx.core, cx.mesh, node);
    }

    /// Starts the direct phase of a probe.
    pub(super) fn probe(&mut self, cx: &mut ProbeContext<'_>, target: NodeId, kind: ProbeKind, now: Instant) {
        let urgent = !matches!(kind, ProbeKind::Routine);
        let contested = match kind {
            ProbeKind::Contest(contested) => Some(contested),
            ProbeKind::Routine | ProbeKind::Urgent => None,
        };

        // A running probe of the target serves as well, but only a contest can stand in for a contest.
        if let Some(probe) = self.pending.values_mut().find(|probe| probe.target == target)
            && (contested.is_none() || probe.contested.is_some())
        {
            probe.urgent |= urgent;
            return;
        }
        if self.pending.len() >= PROBES_MAX || !cx.core.is_running() {
            return;
        }

        let Some(entry) = cx.core.table.get(&target) else {
            return;
        };
        let uses_session = entry.is_open() && (!entry.link().datagrams || urgent);
        let mut timeout = timeout_of(cx.core, entry);
        if !urgent {
            timeout *= cx.health.slowdown();
        }

        let seq = self.next_seq();
        // Always send a datagram, or the path would never be verified.
        ping(cx, target, Via::Datagram, seq, now);
        if uses_session {
            ping(cx, target, Via::Stream, seq, now);
        }

        let probe = Probe { target, sent: now, timeout, urgent, contested, helpers: 0, nacks: 0, indirect: false };
        self.pending.insert(seq, probe);
        cx.core.timers.arm(Timer::ProbeDirect(seq), now + timeout);
    }

    /// Repeats a pending probe on a newly opened session. Only in a partial mesh does a probe dial its target.
    pub(super) fn probe_by_session(&self, cx: &mut ProbeContext<'_>, peer: NodeId, now: Instant) {
        if cx.mesh.is_full() {
            return;
        }
        if let Some(seq) = self.indirect_probe_of(peer) {
            ping(cx, peer, Via::Stream, seq, now);
        }
    }

    /// The sequence number of a probe of `target` that is in its indirect phase.
    fn indirect_probe_of(&self, target: NodeId) -> Option<u32> {
        self.pending.iter().find(|(_, probe)| probe.target == target && probe.indirect).map(|(seq, _)| *seq)
    }

    /// Ends a probe whose direct phase has timed out, or starts its indirect phase.
    pub(super) fn on_direct_timeout(
        &mut self,
        cx: &mut ProbeContext<'_>,
        seq: u32,
        now: Instant,
    ) -> Option<ProbeFailure> {
        let Probe { target, contested, sent, timeout, .. } = *self.pending.get(&seq)?;
        let Some(entry) = cx.core.table.get(&target).filter(|entry| entry.is_live()) else {
            self.pending.remove(&seq);
            return None;
        };

        if let Some(contested) = contested {
            self.pending.remove(&seq);
            return judge_contest(cx.core, entry, contested, sent);
        }

        if entry.refuses_connections() {
            sometimes!("probe refused");
            self.pending.remove(&seq);
            cx.health.record_miss(target, now);
            return Some(ProbeFailure::Unanswered { node: target, refused: true });
        }

        // Only datagrams may be lost, so try a session while the helpers probe.
        let wait = timeout_max(cx.core, entry) + timeout;
        if entry.is_open() {
            ping(cx, target, Via::Stream, seq, now);
        } else if !cx.mesh.is_full() {
            cx.dialer.dial_once(cx.core, cx.mesh, target, now);
        }
        self.ask_helpers(cx.core, seq, target);
        cx.core.timers.arm(Timer::ProbeEnd(seq), now + wait);
        None
    }

    fn ask_helpers(&mut self, core: &mut Core, seq: u32, target: NodeId) {
        let helpers = choose_helpers(core, &target);
        if let Some(probe) = self.pending.get_mut(&seq) {
            probe.indirect = true;
            probe.helpers = u32::try_from(helpers.len()).unwrap_or(u32::MAX);
        }

        for (helper, via) in helpers {
            core.send(helper, via, Message::PingReq { seq, target });
        }
    }

    /// Ends a probe whose indirect phase has timed out too.
    pub(super) fn on_indirect_timeout(
        &mut self,
        cx: &mut ProbeContext<'_>,
        seq: u32,
        now: Instant,
    ) -> Option<ProbeFailure> {
        let probe = self.pending.remove(&seq)?;
        planted!(cx.core.faults, ProbeKept, self.pending.insert(seq, probe.clone()));

        // If helpers are silent too, the fault may lie with this node.
        if probe.nacks < probe.helpers || probe.helpers == 0 {
            cx.health.lower();
        }
        cx.health.record_miss(probe.target, now);

        let entry = cx.core.table.get(&probe.target)?;
        // Any message from the target since the direct phase shows that it is alive.
        let heard = entry.contact().last_seen.is_some_and(|seen| seen > probe.sent + probe.timeout);
        planted!(cx.core.faults, SilenceUnexcused, let heard = false);
        if heard {
            sometimes!("silence excused");
            return None;
        }

        // Suspect a member only after a real attempt to reach it. In a partial mesh, indirect probes count.
        let tried = !cx.mesh.is_full() && probe.helpers > 0;
        if entry.is_reachable() || entry.link().connect_failures > 0 || tried {
            return Some(ProbeFailure::Unanswered { node: probe.target, refused: entry.refuses_connections() });
        }
        None
    }

    /// A refused connection ends a probe that has already missed its direct reply. Otherwise it starts one.
    pub(super) fn on_refused(&mut self, cx: &mut ProbeContext<'_>, node: NodeId, now: Instant) -> Option<ProbeFailure> {
        if let Some(seq) = self.indirect_probe_of(node) {
            sometimes!("probe settled by refusal");
            self.pending.remove(&seq);
            cx.core.timers.disarm(&Timer::ProbeEnd(seq));
            cx.health.record_miss(node, now);
            Some(ProbeFailure::Unanswered { node, refused: true })
        } else {
            self.probe(cx, node, ProbeKind::Urgent, now);
            None
        }
    }

    /// Handles the reply to a ping, for this node's own probe or for one in which it is a helper.
    pub(super) fn on_ack(
        &mut self,
        cx: &mut ProbeContext<'_>,
        from: NodeId,
        via: Via,
        seq: u32,
        clock: Option<Wall>,
        now: Instant,
    ) {
        // A reply on a session may already have finished the probe.
        if via == Via::Datagram
            && let Some(entry) = cx.core.table.get_mut(&from)
        {
            entry.link_mut().losses_at_address = 0;
        }

        if self.delegated.get(&seq).is_some_and(|probe| probe.target == from) {
            cx.core.timers.disarm(&Timer::Delegated(seq));
            if let Some(probe) = self.delegated.remove(&seq) {
                cx.core.send(probe.origin, probe.via, Message::Vouch { seq: probe.seq });
            }
            return;
        }

        if self.pending.get(&seq).is_none_or(|probe| probe.target != from) {
            return;
        }
        let Some(probe) = self.finish(cx, seq, now) else {
            return;
        };
        sometimes!("contest won", probe.contested.is_some());
        sometimes!("saved by its stream", via == Via::Stream && probe.indirect);

        // An urgent probe races both transports, so its reply on a session says nothing about datagrams.
        if via == Via::Stream && !probe.urgent {
            count_loss_while_verified(cx.core, from);
            self.count_loss_at_address(cx, from);
        }
        let Some(entry) = cx.core.table.get_mut(&from) else {
            return;
        };
        if via == Via::Datagram {
            entry.link_mut().losses_while_verified = 0;
        }

        // In the indirect phase, the reply may belong to a later ping, so its delay is no round trip.
        if !probe.indirect {
            let sample = now.since(probe.sent);
            entry.contact_mut().rtt =
                Some(entry.contact().rtt.map_or(sample, |rtt| (rtt * (RTT_SMOOTHING - 1) + sample) / RTT_SMOOTHING));
            cx.clock.compare(cx.core, &from, clock, sample, now);
        }
    }

    /// Counts a lost datagram probe. After several, moves on to the member's next datagram address.
    fn count_loss_at_address(&mut self, cx: &mut ProbeContext<'_>, node: NodeId) {
        let Some(entry) = cx.core.table.get_mut(&node) else { return };
        let link = entry.link_mut();
        link.losses_at_address += 1;
        if link.losses_at_address >= LOSSES_AT_ADDRESS_MAX {
            link.losses_at_address = 0;
            link.datagram_turn = link.datagram_turn.wrapping_add(1);
            if self.readdressed.len() < READDRESSED_MAX {
                self.readdressed.insert(node);
            }
        }
    }

    /// Ends a probe that has succeeded.
    fn finish(&mut self, cx: &mut ProbeContext<'_>, seq: u32, now: Instant) -> Option<Probe> {
        let probe = self.pending.remove(&seq)?;
        cx.core.timers.disarm(&Timer::ProbeDirect(seq));
        cx.core.timers.disarm(&Timer::ProbeEnd(seq));
        cx.health.record_answer(probe.target, now);
        Some(probe)
    }

    /// Pings `target` as a helper of `origin`.
    pub(super) fn on_ping_req(
        &mut self,
        cx: &mut ProbeContext<'_>,
        origin: NodeId,
        via: Via,
        seq: u32,
        target: NodeId,
        now: Instant,
    ) {
        if target == cx.core.me.record.node {
            cx.core.send(origin, via, Message::Vouch { seq });
            return;
        }

        let has_capacity = self.delegated.len() < DELEGATED_MAX && cx.core.is_running();
        // In a partial mesh most paths are unverified, so any live member is worth a ping.
        let can_ping = |entry: &Entry| entry.is_reachable() || (!cx.mesh.is_full() && entry.is_live());
        let Some(entry) = cx.core.table.get(&target).filter(|entry| has_capacity && can_ping(entry)) else {
            cx.core.send(origin, via, Message::Nack { seq });
            return;
        };

        let timeout = timeout_of(cx.core, entry);
        let transport = entry.preferred_transport();
        let own_seq = self.next_seq();
        self.delegated.insert(own_seq, Delegated { origin, via, seq, target });
        ping(cx, target, transport, own_seq, now);
        cx.core.timers.arm(Timer::Delegated(own_seq), now + timeout);
    }

    /// Sends a nack, because the target has not answered this helper in time.
    pub(super) fn on_delegated_missed(&mut self, cx: &mut ProbeContext<'_>, seq: u32) {
        if let Some(probe) = self.delegated.remove(&seq) {
            sometimes!("helper in vain");
            cx.core.send(probe.origin, probe.via, Message::Nack { seq: probe.seq });
        }
    }

    /// Handles a helper's vouch.
    pub(super) fn on_indirect_ack(&mut self, cx: &mut ProbeContext<'_>, from: NodeId, seq: u32, now: Instant) {
        if self.pending.get(&seq).is_some_and(|probe| probe.indirect && probe.target != from) {
            sometimes!("saved by a helper");
            // Indirect acknowledgements may always beat the session, so they count as datagram losses too.
            if let Some(probe) = self.finish(cx, seq, now).filter(|probe| !probe.urgent) {
                count_loss_while_verified(cx.core, probe.target);
                self.count_loss_at_address(cx, probe.target);
            }
        }
    }

    pub(super) fn on_nack(&mut self, from: NodeId, seq: u32) {
        if let Some(probe) = self.pending.get_mut(&seq).filter(|probe| probe.target != from) {
            probe.nacks = probe.nacks.saturating_add(1).min(probe.helpers);
        }
    }

    /// Pings suspect and failed members in turn. Regular probes are too slow after a partition, because local health is
    /// poor.
    pub(super) fn on_failed_due(&mut self, cx: &mut ProbeContext<'_>, now: Instant) {
        let missed = |entry: &Entry| matches!(entry.status, Status::Suspect | Status::Failed);
        let Some(node) = cx.core.table.next_after(&self.failed_cursor, missed) else {
            return;
        };

        sometimes!("knocked");
        self.failed_cursor = node;
        let seq = self.next_seq();
        ping(cx, node, Via::Datagram, seq, now);
        if cx.mesh.should_retry_session() {
            cx.dialer.dial_once(cx.core, cx.mesh, node, now);
        }

        let mean_interval = cx.core.config.failed_probe * cx.core.retry_slowdown();
        let spread = cx.core.jitter(mean_interval);
        cx.core.timers.arm(Timer::Failed, now + mean_interval / 2 + spread);
    }

    /// The next member that has ignored the datagrams to one of its addresses.
    pub(super) fn poll_unanswered(&mut self) -> Option<NodeId> {
        self.readdressed.pop_first()
    }
}

pub(super) fn on_ping(cx: &mut ProbeContext<'_>, from: NodeId, via: Via, seq: u32, now: Instant) {
    let updates = cx.gossip.piggyback(cx.core, &from, via, now);
    let view = cx.core.view();
    let clock = cx.clock.wall(cx.core, now);
    cx.core.send(from, via, Message::Ack { seq, view, clock, updates });
}

fn ping(cx: &mut ProbeContext<'_>, to: NodeId, via: Via, seq: u32, now: Instant) {
    let updates = cx.gossip.piggyback(cx.core, &to, via, now);
    let view = cx.core.view();
    cx.core.send(to, via, Message::Ping { seq, view, updates });
}

/// Accepts a reported failure if the member has neither spoken nor changed its version since the ping was `sent`.
fn judge_contest(core: &Core, entry: &Entry, contested: Contested, sent: Instant) -> Option<ProbeFailure> {
    let is_silent = entry.contact().last_seen.is_none_or(|seen| seen < sent);
    let is_current = entry.version() == contested.version;
    planted!(core.faults, ContestOutlivesBoot, let is_current = true);
    sometimes!("contest overtaken", is_silent && !is_current);
    if !is_silent || !is_current {
        return None;
    }

    sometimes!("contest lost");
    Some(ProbeFailure::ContestLost { node: entry.node(), standing: contested.standing })
}

fn timeout_of(core: &Core, entry: &Entry) -> Duration {
    let most = timeout_max(core, entry);
    entry.contact().rtt.map_or(most, |rtt| (rtt * TIMEOUT_RTTS).clamp(core.config.probe_timeout_min, most))
}

fn timeout_max(core: &Core, entry: &Entry) -> Duration {
    if entry.record().zone == core.me.record.zone {
        core.config.probe_timeout_max
    } else {
        core.config.cross_zone_timeout_max
    }
}

fn choose_helpers(core: &mut Core, target: &NodeId) -> Vec<(NodeId, Via)> {
    let can_help = |entry: &&Entry| entry.node() != *target && entry.status == Status::Alive && entry.is_reachable();
    let mut found: Vec<_> =
        core.table.iter().filter(can_help).map(|entry| (entry.node(), entry.preferred_transport())).collect();
    core.random.shuffle(&mut found);
    found.truncate(core.config.indirect_probes);
    found
}

/// Counts a lost datagram probe. After several, falls back to the session.
fn count_loss_while_verified(core: &mut Core, node: NodeId) {
    let Some(entry) = core.table.get_mut(&node).filter(|entry| entry.link().datagrams && entry.is_open()) else {
        return;
    };

    let link = entry.link_mut();
    link.losses_while_verified += 1;
    if link.losses_while_verified >= LOSSES_WHILE_VERIFIED_MAX {
        sometimes!("datagrams given up");
        link.datagrams = false;
        link.losses_while_verified = 0;
    }
}
