//! The interface of membership. It routes each input to the parts, and their results back.
//!
//! The [parent module](super) explains the protocol, SWIM, and its parts.

mod accuse;
mod install;
mod updates;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::action::{Action, Closed, ForceLeaveError, TimerKind};
use super::clock::{Clock, ClockOffset};
use super::config::Config;
use super::core::{Core, Phase, Stats, Timer};
use super::departures::Departures;
use super::dialer::{self, DialTime, Dialer};
use super::entry::{Detail, Entry, MemberState};
use super::gossip::Queue;
use super::health::LocalHealth;
use super::mesh::Mesh;
use super::message::{Message, Standing, Update, Via};
use super::probe::{self, ProbeContext, ProbeFailure, ProbeKind, Prober};
use super::reaped::Reaped;
use super::route::Route;
use super::seeds::Seeds;
use super::sessions::OpenSessions;
use super::suspicion::Suspicion;
use super::{MEMBERS_MAX, Member, Record, Status};
use crate::faults::Faults;
use crate::identity::{Address, Incarnation, NodeId, Span};
use crate::random::Random;
use crate::sometimes;
use crate::time::{Instant, Wall};

const TIMERS_PER_CALL_MAX: usize = 65_536;
/// A timer that fires this late shows that the process was suspended.
const SUSPENDED_AFTER: Duration = Duration::from_secs(3);
/// The sequence number of a ping that belongs to no probe.
const UNAWAITED_SEQ: u32 = u32::MAX;
/// A shorter session counts as a failed attempt, so that incompatible peers back off.
const SHORT_SESSION: Duration = Duration::from_secs(5);

/// One node's membership protocol. After each input, drain [`Self::poll_action`] and wait for [`Self::poll_timeout`].
#[derive(Clone, Debug)]
pub struct Membership {
    core: Core,
    clock: Clock,
    health: LocalHealth,
    gossip: Queue,
    sessions: OpenSessions,
    mesh: Mesh,
    seeds: Seeds,
    dialer: Dialer,
    prober: Prober,
    departures: Departures,
    suspicions: BTreeMap<NodeId, Suspicion>,
    reaped: Reaped,
    /// The members that are restored, so that listing them does not go through the table.
    restored: BTreeSet<NodeId>,
    /// See [`Self::poll_ended_run`].
    ended_runs: BTreeMap<NodeId, EndedRun>,
    /// Whether [`Self::persistent`] has changed since [`Self::take_dirty`].
    dirty: bool,
    /// [`Departures::changes`] at the last [`Self::take_dirty`].
    departures_taken: u64,
    /// See [`Self::was_away_at`].
    was_away_at: Option<Instant>,
}

/// A run of a member that a later one has replaced.
#[derive(Clone, Debug)]
pub(crate) struct EndedRun {
    pub(crate) record: Record,
    /// The member was live until then, and this node knew that from its own run.
    pub(crate) was_heard: bool,
}

impl Membership {
    /// Creates a cluster of one. `faults` is empty outside the simulator.
    #[must_use]
    pub fn new(config: Config, me: Record, random: Random, faults: Faults, now: Instant) -> Self {
        let departures = Departures::new(&me);
        let mut machine = Self {
            core: Core::new(config, me, random, faults, now),
            clock: Clock::default(),
            health: LocalHealth::default(),
            gossip: Queue::default(),
            sessions: OpenSessions::default(),
            mesh: Mesh::default(),
            seeds: Seeds::new(now),
            dialer: Dialer::default(),
            prober: Prober::new(),
            departures,
            suspicions: BTreeMap::new(),
            reaped: Reaped::default(),
            restored: BTreeSet::new(),
            ended_runs: BTreeMap::new(),
            dirty: true,
            departures_taken: 0,
            was_away_at: None,
        };

        let first = machine.core.jitter(machine.core.config.probe_interval);
        machine.core.timers.arm(Timer::Probe, now + first);
        machine
    }

    /// Restores the output of [`Self::persistent`]. Live members are suspect until confirmed, and fail after
    /// [`Config::restored_grace`].
    pub fn restore(&mut self, members: Vec<(Arc<Record>, Status, bool)>, now: Instant) {
        for (record, status, is_expected) in members {
            let is_valid_peer = record.node != self.core.me.record.node && record.is_valid();
            if is_valid_peer && self.core.table.len() < MEMBERS_MAX {
                let retired = status == Status::Left && !is_expected;
                let record = self.core.config.records.share(record);
                self.restore_member(MemberState { record, status, retired }, now);
            }
        }
        self.mesh.update(&mut self.core, now);
    }

    fn restore_member(&mut self, saved: MemberState, now: Instant) {
        let node = saved.record.node;
        let status = saved.status;

        let mut entry = Entry::new(saved, now);
        let was_live = entry.is_live();
        if was_live {
            entry.status = Status::Suspect;
            entry.restored = true;
            self.restored.insert(node);
        }
        self.core.table.insert(entry);

        match status {
            Status::Alive | Status::Suspect => {
                self.core.timers.arm(Timer::Suspicion(node), now + self.core.config.restored_grace);
            }
            Status::Failed => self.core.timers.arm(Timer::Reap(node), now + self.core.config.failed_retention),
            Status::Left => self.core.timers.arm(Timer::Reap(node), now + self.core.config.left_retention),
        }
        if !was_live {
            self.update_departures(&node, now, now);
        }

        // Reconnect at once, but only to as many members as a full mesh has.
        if status != Status::Left && self.core.table.live() < self.core.config.full_mesh {
            let spread = self.core.jitter(self.core.config.connect_retry_min);
            self.core.timers.arm(Timer::Connect(node), now + spread);
        }
    }

    /// Adds live members without gossiping them.
    pub(crate) fn introduce(&mut self, records: &[Arc<Record>], now: Instant) {
        for record in records.iter().filter(|record| record.node != self.core.me.record.node) {
            let record = self.core.config.records.share(Arc::clone(record));
            self.core.table.insert(Entry::new(MemberState { record, status: Status::Alive, retired: false }, now));
        }
        self.mesh.update(&mut self.core, now);
    }

    /// Handles a message authenticated as coming from `from`.
    pub fn handle_message(&mut self, from: NodeId, via: Via, message: Message, now: Instant) {
        if from == self.core.me.record.node || self.core.phase == Phase::Fenced {
            return;
        }
        if !message.is_valid() {
            self.core.stats.invalid += 1;
            return;
        }

        if let Some(entry) = self.core.table.get_mut(&from) {
            let contact = entry.contact_mut();
            contact.last_seen = Some(now);
            contact.link.refused = false;
            if via == Via::Stream {
                contact.link.heard_at = Some(now);
            }
        }

        match message {
            Message::Ping { seq, view, updates } => {
                self.apply_all(from, updates, now);
                self.with_prober(|_, cx| probe::on_ping(cx, from, via, seq, now));
                self.compare_view(from, view, now);
            }
            Message::Ack { seq, view, clock, updates } => {
                self.apply_all(from, updates, now);
                self.with_prober(|prober, cx| prober.on_ack(cx, from, via, seq, clock, now));
                self.compare_view(from, view, now);
            }
            Message::PingReq { seq, target } => {
                self.with_prober(|prober, cx| prober.on_ping_req(cx, from, via, seq, target, now))
            }
            Message::Vouch { seq } => self.with_prober(|prober, cx| prober.on_indirect_ack(cx, from, seq, now)),
            Message::Nack { seq } => self.prober.on_nack(from, seq),
            Message::Gossip { updates } => self.apply_all(from, updates, now),
            Message::SyncDigest { record, answer, buckets } => {
                self.on_digest(from, record, answer, &buckets, now);
            }
            Message::Sync { mask: differing_buckets, answer: wants_answer, updates } => {
                self.apply_all(from, updates, now);
                if wants_answer {
                    self.send_table(from, differing_buckets, false, now);
                }
            }
            Message::Leave { boot, incarnation, retired } => {
                let standing = Standing { status: Status::Left, retired, ..Standing::ALIVE };
                let update = Update::Brief { node: from, boot, incarnation, standing };
                self.apply(from, update, now);
            }
        }

        self.notify_if_accused(from, now);
    }

    /// Joins through up to [`SEEDS_MAX`](super::SEEDS_MAX) seeds. Retries often while isolated, rarely afterwards.
    pub fn join(&mut self, seeds: Vec<Address>, now: Instant) {
        self.seeds.join(&mut self.core, seeds, now);
    }

    /// Reports a new session. Attempts at better routes continue. The peer's record follows in its first message.
    pub fn on_session_opened(&mut self, peer: NodeId, route: Route, now: Instant) {
        // A seed may resolve to this node itself.
        if peer == self.core.me.record.node {
            return;
        }

        if let Some(entry) = self.core.table.get_mut(&peer) {
            if !entry.is_open() {
                self.sessions.open_to_member();
            }
            let link = entry.link_mut();
            link.opened_at = Some(now);
            link.route = route;
            link.refused = false;
            // A request to refute a version holds only for the session that carried it.
            link.challenged = None;
            link.upgrade_failures = 0;
        } else {
            self.sessions.open_to_stranger(peer, route);
        }
        self.dialer.on_session_opened(&mut self.core, &mut self.mesh, peer, now);

        if self.core.is_running() {
            // Both ends send a digest of their member table. Only one asks for the differences, so they sync once.
            let asks_for_differences = self.core.me.record.node < peer;
            self.send_digest(peer, asks_for_differences, now);
            self.with_prober(|prober, cx| prober.probe_by_session(cx, peer, now));
        }
    }

    /// Reports that the last session with `peer` closed.
    pub fn on_session_closed(&mut self, peer: NodeId, why: Closed, now: Instant) {
        if self.sessions.close_to_stranger(&peer) {
            self.seeds.on_session_closed(&mut self.core, &self.sessions, now);
            return;
        }
        let Some(entry) = self.core.table.get_mut(&peer) else {
            return;
        };
        let Some(opened) = entry.link_mut().opened_at.take() else {
            return;
        };

        let short = now.since(opened) < SHORT_SESSION;
        entry.link_mut().connect_failures = if short { entry.link().connect_failures.saturating_add(1) } else { 0 };
        let live = entry.is_live();
        self.sessions.close_to_member();
        self.seeds.on_session_closed(&mut self.core, &self.sessions, now);

        if !self.core.is_running() {
            return;
        }
        let broken = match why {
            Closed::Eof | Closed::Reset | Closed::Refused | Closed::Timeout => true,
            Closed::Local => false,
        };
        if live && broken {
            sometimes!("probed at once");
            self.with_prober(|prober, cx| prober.probe(cx, peer, ProbeKind::Urgent, now));
        }

        let time = if broken && !short { DialTime::Now } else { DialTime::AfterBackoff };
        dialer::schedule_connect(&mut self.core, &self.mesh, peer, time, now);
    }

    /// Reports a failed [`Action::Connect`].
    pub fn on_connect_failed(&mut self, address: &Address, why: Closed, now: Instant) {
        if let Some(node) = self.dialer.on_connect_failed(&mut self.core, &mut self.mesh, address, why, now) {
            self.with_prober_then_accuse(now, |prober, cx| prober.on_refused(cx, node, now));
        }
    }

    /// Reports an authentic datagram from the current run of `peer`.
    pub fn on_datagram_verified(&mut self, peer: NodeId, _now: Instant) {
        self.mesh.record_datagram();
        if let Some(entry) = self.core.table.get_mut(&peer) {
            entry.link_mut().datagrams = true;
        }
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.was_away_at = self.was_away_at(now);

        for _ in 0..TIMERS_PER_CALL_MAX {
            let Some(timer) = self.core.timers.pop_due(now) else {
                return;
            };
            match timer {
                Timer::Probe => self.with_prober(|prober, cx| prober.on_probe_due(cx, now)),
                Timer::ProbeDirect(seq) => {
                    self.with_prober_then_accuse(now, |prober, cx| prober.on_direct_timeout(cx, seq, now))
                }
                Timer::ProbeEnd(seq) => {
                    self.with_prober_then_accuse(now, |prober, cx| prober.on_indirect_timeout(cx, seq, now))
                }
                Timer::Delegated(seq) => self.with_prober(|prober, cx| prober.on_delegated_missed(cx, seq)),
                Timer::Suspicion(node) => self.on_suspicion_timeout(node, now),
                Timer::Gossip => self.on_gossip_due(now),
                Timer::Connect(node) => self.dialer.on_connect_due(&mut self.core, &mut self.mesh, node, now),
                Timer::Seeds => self.seeds.on_due(&mut self.core, &self.sessions, now),
                Timer::Failed => self.with_prober(|prober, cx| prober.on_failed_due(cx, now)),
                Timer::Mesh => dialer::on_mesh_due(&mut self.core, &mut self.mesh, now),
                Timer::Reap(node) => self.on_reap(node),
                Timer::Leave => self.core.act(Action::LeftDone),
            }
        }
    }

    /// When to call [`Self::handle_timeout`], and why.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, TimerKind)> {
        self.core.timers.next().map(|(at, timer)| (at, timer.kind()))
    }

    /// Returns the oldest pending action.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.core.poll_action()
    }

    /// Leaves gracefully; with `retire`, the cluster does not expect this node back.
    /// [`Action::LeftDone`] follows within [`Config::leave_timeout`].
    pub fn leave(&mut self, retire: bool, now: Instant) {
        if self.core.phase != Phase::Running {
            return;
        }
        self.core.phase = Phase::Leaving;
        self.core.me.leave(retire, now);
        self.core.timers.clear();

        let notified = self.send_leave(retire);
        sometimes!("goodbye", notified);
        sometimes!("goodbye to nobody", !notified);
        if !notified {
            self.core.act(Action::LeftDone);
            return;
        }

        // Gossip nothing but the leave, for three rounds.
        let interval = self.core.config.gossip_interval;
        self.gossip = Queue::default();
        self.gossip.push(self.core.me.record.node, Detail::Brief);
        self.core.timers.arm(Timer::Gossip, now + interval);
        let rounds = interval * 3 + interval / 2;
        self.core.timers.arm(Timer::Leave, now + rounds.min(self.core.config.leave_timeout));
    }

    /// Announces the leave to each live member, on every working transport. Returns whether any was reachable.
    fn send_leave(&mut self, retired: bool) -> bool {
        let Record { boot, incarnation, .. } = *self.core.me.record;
        let live: Vec<_> = self.core.table.iter().filter(|entry| entry.is_live()).map(Entry::node).collect();

        let mut notified = false;
        for to in live {
            let Some(entry) = self.core.table.get(&to) else {
                continue;
            };
            let has_session = entry.is_open();
            let has_datagrams = entry.link().datagrams;

            let leave = Message::Leave { boot, incarnation, retired };
            if has_session {
                self.core.send(to, Via::Stream, leave.clone());
            }
            if has_datagrams {
                self.core.send(to, Via::Datagram, leave);
            }
            notified |= has_session || has_datagrams;
        }
        notified
    }

    /// Retires a member cluster-wide. A running member refutes this and rejoins.
    ///
    /// # Errors
    /// If the member is unknown, is this node, or is alive and `force` is not set.
    pub fn force_leave(&mut self, who: &NodeId, force: bool, now: Instant) -> Result<(), ForceLeaveError> {
        if *who == self.core.me.record.node {
            return Err(ForceLeaveError::Myself);
        }
        let entry = self.core.table.get(who).ok_or(ForceLeaveError::Unknown)?;
        if entry.is_live() && !entry.restored && !force {
            return Err(ForceLeaveError::Alive);
        }

        let state = MemberState { status: Status::Left, retired: true, ..entry.state() };
        let accuser = Some(self.core.me.record.node);
        // The new status comes from `state`. The standing only adds the accuser.
        self.install(state, Standing { accuser, ..Standing::ALIVE }, now);
        Ok(())
    }

    /// Treats a node as retired regardless of later updates.
    pub fn evict(&mut self, node: NodeId, now: Instant) {
        self.core.evict(node);
        // Fails harmlessly for unknown nodes and this node.
        let _ = self.force_leave(&node, true, now);
        self.departures.mark_retired(&node, []);
    }

    /// Reverts [`Self::evict`].
    pub fn readmit(&mut self, node: &NodeId) {
        self.core.readmit(node);
    }

    /// The nodes blocked by [`Self::evict`].
    #[must_use]
    pub const fn evicted(&self) -> &BTreeSet<NodeId> {
        self.core.evicted()
    }

    /// All members, this node first.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        std::iter::once(self.me().clone()).chain(self.core.table.iter().map(Entry::member))
    }

    /// Looks up a member, which may be this node.
    #[must_use]
    pub fn member(&self, node: &NodeId) -> Option<Member> {
        if *node == self.core.me.record.node {
            return Some(self.me().clone());
        }
        self.core.table.get(node).map(Entry::member)
    }

    /// Looks up the record of a member, which may be this node.
    #[must_use]
    pub fn record(&self, node: &NodeId) -> Option<&Record> {
        self.record_and_status(node).map(|(record, _)| record)
    }

    /// A cheaper [`Self::member`].
    #[must_use]
    pub fn record_and_status(&self, node: &NodeId) -> Option<(&Record, Status)> {
        if *node == self.core.me.record.node {
            return Some((&self.core.me.record, self.core.me.status));
        }
        self.core.table.get(node).map(|entry| (&**entry.record(), entry.status))
    }

    /// The record of a member that is not evicted.
    #[must_use]
    pub fn admitted(&self, node: &NodeId) -> Option<&Record> {
        if self.core.evicted().contains(node) { None } else { self.record(node) }
    }

    /// A member's accuser, and whether its connection was refused.
    #[must_use]
    pub fn accusation(&self, node: &NodeId) -> (Option<NodeId>, bool) {
        self.core.table.get(node).map_or((None, false), |entry| (entry.contact().accuser, entry.contact().refused))
    }

    /// This node as a member.
    #[must_use]
    pub const fn me(&self) -> &Member {
        self.core.me.member()
    }

    /// Member count, including this node.
    #[must_use]
    pub fn known(&self) -> usize {
        self.core.table.len() + 1
    }

    /// A hash of the member table, ignoring suspicions.
    #[must_use]
    pub fn view_hash(&self) -> u64 {
        self.core.view_hash()
    }

    /// When this node last learned that it had been away: it was accused, or its process was suspended.
    pub(crate) fn was_away_at(&self, now: Instant) -> Option<Instant> {
        // A process that resumes may handle messages before its timers.
        let is_resuming = self.poll_timeout().is_some_and(|(due, _)| due + SUSPENDED_AFTER < now);
        if is_resuming { Some(now) } else { self.was_away_at }
    }

    pub(crate) fn strangers(&self) -> usize {
        self.sessions.strangers()
    }

    /// Whether no session is open.
    #[must_use]
    pub const fn isolated(&self) -> bool {
        self.sessions.is_empty()
    }

    /// See [`Action::Fenced`].
    #[must_use]
    pub const fn is_fenced(&self) -> bool {
        matches!(self.core.phase, Phase::Fenced)
    }

    /// A copy of the counters since startup.
    #[must_use]
    pub const fn stats(&self) -> Stats {
        self.core.stats
    }

    /// The input for [`Self::restore`]: each peer's record, status, and whether it is expected.
    #[must_use]
    pub fn persistent(&self) -> Vec<(Arc<Record>, Status, bool)> {
        let status = |entry: &Entry| {
            if entry.restored { entry.restored_from } else { entry.status }
        };
        self.core.table.iter().map(|entry| (Arc::clone(entry.record()), status(entry), entry.is_expected)).collect()
    }

    /// Whether [`Self::persistent`] or [`Self::departures`] changed since the last call.
    pub fn take_dirty(&mut self) -> bool {
        let have_departures_changed = self.departures_taken != self.departures.changes();
        self.departures_taken = self.departures.changes();
        std::mem::take(&mut self.dirty) || have_departures_changed
    }

    /// Whether this node keeps a session to every reachable member.
    #[must_use]
    pub const fn is_full_mesh(&self) -> bool {
        self.mesh.is_full()
    }

    /// Whether the session to `node` stays open when idle.
    #[must_use]
    pub fn is_neighbour(&self, node: &NodeId) -> bool {
        self.mesh.is_neighbour(node)
    }

    /// Live peers of `zone` within `span`, in ring order.
    pub fn live_in_span<'a>(&'a self, span: &Span, zone: &'a str) -> impl Iterator<Item = NodeId> + use<'a> {
        let span = *span;
        let of_zone = move |entry: &&Entry| entry.is_live() && entry.record().zone == zone;
        let within = self.core.table.iter_from(span.from).take_while(move |entry| span.holds(&entry.node()));
        within.filter(of_zone).map(Entry::node)
    }

    /// Live peers per zone.
    pub fn zones(&self) -> impl Iterator<Item = (&str, usize)> {
        self.core.table.zones()
    }

    /// Whether a peer is alive and not suspect.
    #[must_use]
    pub fn is_alive(&self, node: &NodeId) -> bool {
        self.core.table.get(node).is_some_and(|entry| entry.status == Status::Alive)
    }

    /// Makes one attempt to connect to a member, unless connected or connecting.
    pub fn call(&mut self, node: NodeId, now: Instant) {
        self.dialer.dial_once(&mut self.core, &mut self.mesh, node, now);
    }

    /// Pings a member on its session, unless it has just been heard. No probe waits for the answer.
    pub(crate) fn ping_if_silent(&mut self, node: NodeId, now: Instant) {
        let is_silent = |seen: Instant| now.since(seen) >= self.core.config.gossip_interval;
        if self.member(&node).is_some_and(|member| member.last_seen.is_none_or(is_silent)) {
            let ping = Message::Ping { seq: UNAWAITED_SEQ, view: self.core.view(), updates: Vec::new() };
            self.core.send(node, Via::Stream, ping);
        }
    }

    /// The next member that has left so many datagrams unanswered that this node now tries another of its addresses.
    pub fn poll_unanswered(&mut self) -> Option<NodeId> {
        self.prober.poll_unanswered()
    }

    /// How often this node has moved on to a member's next address for datagrams.
    #[must_use]
    pub fn datagram_turn(&self, node: &NodeId) -> usize {
        self.core.table.get(node).map_or(0, |entry| usize::from(entry.link().datagram_turn))
    }

    /// Sets the wall clock, which then advances with the monotonic clock.
    pub fn set_wall(&mut self, shown: Wall, now: Instant) {
        self.clock.set(&self.core, shown, now);
    }

    /// Whether this node's clock or a member's has jumped during this run.
    pub(crate) fn has_clock_jumped(&self) -> bool {
        self.clock.has_jumped()
    }

    /// The wall clock, if more than half of the expected members agree with it, and at least one besides this node.
    pub(crate) fn agreed_wall(&self, now: Instant) -> Option<Wall> {
        // Start with the expected members that the table no longer lists. The loop adds those that it does.
        let reaped = self.departures.missing().filter(|missing| self.core.table.get(&missing.record.node).is_none());
        let mut expected = reaped.count();
        let mut agreeing_peers = 0_usize;
        for member in self.members().filter(|member| member.is_expected()) {
            expected += 1;
            if member.status == Status::Alive && member.clock.as_ref().is_some_and(ClockOffset::is_tolerable) {
                agreeing_peers += 1;
            }
        }

        let has_majority = agreeing_peers > 0 && 2 * (agreeing_peers + 1) > expected;
        if has_majority { self.wall(now) } else { None }
    }

    pub(crate) fn wall(&self, now: Instant) -> Option<Wall> {
        self.clock.wall(&self.core, now)
    }

    /// The missing members and vacated addresses that this node knows of.
    #[must_use]
    pub const fn departures(&self) -> &Departures {
        &self.departures
    }

    /// Returns the previous run of a member that has started again.
    pub(crate) fn poll_ended_run(&mut self) -> Option<EndedRun> {
        self.ended_runs.pop_first().map(|(_, ended)| ended)
    }

    /// The record of a member that is live or expected to return, even if it has been reaped. It may be this node.
    pub(crate) fn expected_record(&self, node: &NodeId) -> Option<&Record> {
        match self.core.table.get(node) {
            Some(entry) if !entry.is_expected => None,
            Some(_) | None => self.record(node).or_else(|| Some(&*self.departures.get(node)?.record)),
        }
    }

    /// The records of the other members that are live or expected to return, without the evicted ones.
    pub(crate) fn expected_peers(&self) -> impl Iterator<Item = &Arc<Record>> {
        let listed = self.core.table.iter().filter(|entry| entry.is_expected).map(Entry::record);
        listed.chain(self.reaped_missing()).filter(|record| !self.core.evicted().contains(&record.node))
    }

    /// The expected members of which this node tells no other: those that are restored, and the reaped missing ones.
    pub(crate) fn ungossiped(&self) -> impl Iterator<Item = &Arc<Record>> {
        let restored = self.restored.iter().filter_map(|node| self.core.table.get(node)).map(Entry::record);
        self.reaped_missing().chain(restored).filter(|record| !self.core.evicted().contains(&record.node))
    }

    fn reaped_missing(&self) -> impl Iterator<Item = &Arc<Record>> {
        let missing = self.departures.missing().map(|missing| &missing.record);
        missing.filter(|record| self.core.table.get(&record.node).is_none())
    }

    /// Restores the previous run's departures. Call once, after [`Self::restore`].
    pub fn recall_departures(&mut self, known: Departures) {
        self.departures.recall(&self.core.table, known);
    }

    /// Retires a reaped member cluster-wide. Raises its incarnation, because peers would otherwise ignore the update.
    ///
    /// # Errors
    /// If the member is listed or not missing.
    pub fn retire_unlisted(&mut self, who: &NodeId, now: Instant) -> Result<(), ForceLeaveError> {
        if self.core.table.get(who).is_some() {
            return Err(ForceLeaveError::Unknown);
        }
        let missing = self.departures.get(who).ok_or(ForceLeaveError::Unknown)?;

        let record = Record::clone(&missing.record);
        let Incarnation { starts, refutations } = record.incarnation;
        let incarnation = Incarnation { starts, refutations: refutations.saturating_add(1) };
        let state =
            MemberState { record: Arc::new(Record { incarnation, ..record }), status: Status::Left, retired: true };
        self.install(state, Standing { accuser: Some(self.core.me.record.node), ..Standing::ALIVE }, now);
        Ok(())
    }

    fn update_departures(&mut self, node: &NodeId, since: Instant, now: Instant) {
        if let Some(entry) = self.core.table.get(node) {
            self.departures.update(entry, since, self.wall(now), now);
        }
    }

    /// Lends the lower parts to the prober.
    fn with_prober<T>(&mut self, call: impl FnOnce(&mut Prober, &mut ProbeContext<'_>) -> T) -> T {
        let Self { prober, core, mesh, dialer, gossip, health, clock, .. } = self;
        call(prober, &mut ProbeContext { core, mesh, dialer, gossip, health, clock })
    }

    /// Like [`Self::with_prober`], but suspects or fails a member whose probe has gone unanswered.
    fn with_prober_then_accuse(
        &mut self,
        now: Instant,
        call: impl FnOnce(&mut Prober, &mut ProbeContext<'_>) -> Option<ProbeFailure>,
    ) {
        match self.with_prober(call) {
            Some(ProbeFailure::Unanswered { node, refused }) => self.suspect(node, refused, now),
            Some(ProbeFailure::ContestLost { node, standing }) => self.fail(node, &standing, now),
            None => {}
        }
    }
}
