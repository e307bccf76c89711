//! Membership state and input dispatch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::action::{Action, ForceLeaveError, TimerKind};
use super::attempts::Attempts;
use super::clock::Reading;
use super::config::Config;
use super::departures::Departures;
use super::gossip::Queue;
use super::health::LocalHealth;
use super::me::Me;
use super::mesh::Mesh;
use super::message::{BUCKETS, Message, Standing, Update, Via};
use super::probe::Prober;
use super::reaped::Reaped;
use super::seeds::Seeds;
use super::streams::Streams;
use super::suspicion::Suspicion;
use super::table::{Entry, MemberState, Table, bucket};
use super::timers::Timers;
use super::{MEMBERS_MAX, Member, Record, Status};
use crate::faults::Faults;
use crate::identity::NodeId;
use crate::random::Random;
use crate::time::Instant;
use crate::{drain, sometimes};

/// Capacity of the action queue. Overflow is dropped and counted; gossip and sync repair the loss.
pub const ACTIONS_MAX: usize = 4 * MEMBERS_MAX;
const TIMERS_PER_CALL_MAX: usize = 65_536;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    Probe,
    ProbeDirect(u32),
    ProbeEnd(u32),
    /// Of a probe that this node makes for another.
    Delegated(u32),
    Suspicion(NodeId),
    Gossip,
    Connect(NodeId),
    Seeds,
    Failed,
    Mesh,
    Reap(NodeId),
    Leave,
}

impl Timer {
    const fn kind(self) -> TimerKind {
        match self {
            Self::Probe => TimerKind::Probe,
            Self::ProbeDirect(_) | Self::ProbeEnd(_) => TimerKind::ProbeTimeout,
            Self::Delegated(_) => TimerKind::Relay,
            Self::Suspicion(_) => TimerKind::Suspicion,
            Self::Gossip => TimerKind::Gossip,
            Self::Connect(_) => TimerKind::Connect,
            Self::Seeds => TimerKind::SeedRetry,
            Self::Failed => TimerKind::FailedRetry,
            Self::Mesh => TimerKind::Mesh,
            Self::Reap(_) => TimerKind::Reap,
            Self::Leave => TimerKind::Leave,
        }
    }
}

/// Counters since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Suspicions raised locally.
    pub suspicions: u64,
    /// Times this node raised its incarnation to override a claim about itself.
    pub refutations: u64,
    /// Table syncs started.
    pub syncs: u64,
    /// Messages dropped as invalid.
    pub invalid: u64,
    /// Claims that their subject repudiated.
    pub disowned: u64,
    /// Records dropped because the table was full.
    pub table_full: u64,
    /// Actions dropped because [`ACTIONS_MAX`] were already queued.
    pub actions_dropped: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    Leaving,
    Fenced,
}

/// One node's membership protocol. After each input, drain [`Self::poll_action`] and wait for [`Self::poll_timeout`].
#[derive(Clone, Debug)]
pub struct Membership {
    pub(super) config: Config,
    pub(super) faults: Faults,
    pub(super) random: Random,
    pub(super) reading: Option<Reading>,
    pub(super) me: Me,
    pub(super) phase: Phase,
    pub(super) table: Table,
    pub(super) timers: Timers<Timer>,
    pub(super) gossip: Queue,
    pub(super) suspicions: BTreeMap<NodeId, Suspicion>,
    evicted: BTreeSet<NodeId>,
    pub(super) reaped: Reaped,
    pub(super) departures: Departures,
    pub(super) mesh: Mesh,
    pub(super) seeds: Seeds,
    pub(super) attempts: Attempts,
    pub(super) streams: Streams,
    pub(super) prober: Prober,
    pub(super) health: LocalHealth,
    pub(super) stats: Stats,
    actions: VecDeque<Action>,
    pub(super) dirty: bool,
}

impl Membership {
    /// Creates a cluster of one. `faults` is empty outside the simulator.
    #[must_use]
    pub fn new(config: Config, me: Record, random: Random, faults: Faults, now: Instant) -> Self {
        let departures = Departures::new(&me);
        let mut machine = Self {
            departures,
            me: Me::new(config.records.share(Arc::new(me)), now),
            seeds: Seeds::new(now),
            config,
            faults,
            random,
            reading: None,
            phase: Phase::Running,
            table: Table::new(),
            timers: Timers::new(),
            gossip: Queue::default(),
            suspicions: BTreeMap::new(),
            reaped: Reaped::default(),
            evicted: BTreeSet::new(),
            mesh: Mesh::default(),
            attempts: Attempts::default(),
            streams: Streams::default(),
            prober: Prober::new(),
            health: LocalHealth::default(),
            stats: Stats::default(),
            actions: VecDeque::new(),
            dirty: true,
        };
        let first = machine.jitter(machine.config.probe_interval);
        machine.timers.arm(Timer::Probe, now + first);
        machine
    }

    /// Restores the output of [`Self::persistent`]. Live members are suspect until confirmed, and fail after
    /// [`Config::restored_grace`].
    pub fn restore(&mut self, members: Vec<(Arc<Record>, Status, bool)>, now: Instant) {
        for (record, status, is_expected) in members {
            let node = record.node;
            if node == self.me.record.node || !record.is_valid() || self.table.len() >= MEMBERS_MAX {
                continue;
            }
            let live = status <= Status::Suspect;
            let initial_status = if live { Status::Suspect } else { status };
            let retired = status == Status::Left && !is_expected;
            let record = self.config.records.share(record);
            let mut entry = Entry::new(MemberState { record, status: initial_status, retired }, now);
            entry.restored = live;
            entry.restored_from = status;
            self.table.insert(entry);
            match status {
                Status::Alive | Status::Suspect => {
                    self.timers.arm(Timer::Suspicion(node), now + self.config.restored_grace);
                }
                Status::Failed => self.timers.arm(Timer::Reap(node), now + self.config.failed_retention),
                Status::Left => self.timers.arm(Timer::Reap(node), now + self.config.left_retention),
            }
            if !live {
                self.update_departures(&node, now, now);
            }
            if status != Status::Left && self.table.live() < self.config.full_mesh {
                let spread = self.jitter(self.config.connect_retry_min);
                self.timers.arm(Timer::Connect(node), now + spread);
            }
        }
        self.update_mesh(now);
    }

    /// Adds live members without gossiping them.
    pub(crate) fn introduce(&mut self, records: &[Arc<Record>], now: Instant) {
        for record in records.iter().filter(|record| record.node != self.me.record.node) {
            let record = self.config.records.share(Arc::clone(record));
            self.table.insert(Entry::new(MemberState { record, status: Status::Alive, retired: false }, now));
        }
        self.update_mesh(now);
    }

    /// Handles a message authenticated as coming from `from`.
    pub fn handle_message(&mut self, from: NodeId, via: Via, message: Message, now: Instant) {
        if from == self.me.record.node || self.phase == Phase::Fenced {
            return;
        }
        if !message.is_valid() {
            self.stats.invalid += 1;
            return;
        }
        if let Some(entry) = self.table.get_mut(&from) {
            let contact = entry.contact_mut();
            contact.last_seen = Some(now);
            contact.link.refused = false;
            if via == Via::Stream {
                contact.link.heard = Some(now);
            }
        }
        match message {
            Message::Ping { seq, view, updates } => {
                self.apply_all(from, updates, now);
                self.on_ping(from, via, seq, now);
                self.compare_view(from, view, now);
            }
            Message::Ack { seq, view, clock, updates } => {
                self.apply_all(from, updates, now);
                self.on_ack(from, via, seq, clock, now);
                self.compare_view(from, view, now);
            }
            Message::PingReq { seq, target } => self.on_ping_req(from, via, seq, target, now),
            Message::Vouch { seq } => self.on_indirect_ack(from, seq, now),
            Message::Nack { seq } => self.on_nack(from, seq),
            Message::Gossip { updates } => self.apply_all(from, updates, now),
            Message::SyncDigest { record, answer, buckets } => {
                self.on_digest(from, record, answer, &buckets, now);
            }
            Message::Sync { mask, answer, updates } => {
                self.apply_all(from, updates, now);
                if answer {
                    self.send_table(from, mask, false, now);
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

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        for _ in 0..TIMERS_PER_CALL_MAX {
            let Some(timer) = self.timers.pop_due(now) else {
                return;
            };
            match timer {
                Timer::Probe => self.on_probe_due(now),
                Timer::ProbeDirect(seq) => self.on_probe_direct(seq, now),
                Timer::ProbeEnd(seq) => self.on_probe_end(seq, now),
                Timer::Delegated(seq) => self.on_delegated_missed(seq),
                Timer::Suspicion(node) => self.on_suspicion_timeout(node, now),
                Timer::Gossip => self.on_gossip_due(now),
                Timer::Connect(node) => self.on_connect_due(node, now),
                Timer::Seeds => self.on_seeds_due(now),
                Timer::Failed => self.on_failed_due(now),
                Timer::Mesh => self.on_mesh_due(now),
                Timer::Reap(node) => self.on_reap(node),
                Timer::Leave => self.act(Action::LeftDone),
            }
        }
    }

    /// When to call [`Self::handle_timeout`], and why.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, TimerKind)> {
        self.timers.next().map(|(at, timer)| (at, timer.kind()))
    }

    /// Returns the oldest pending action.
    pub fn poll_action(&mut self) -> Option<Action> {
        drain::next(&mut self.actions)
    }

    /// Leaves gracefully; `retire` also leaves the expected members. [`Action::LeftDone`] follows within
    /// [`Config::leave_timeout`].
    pub fn leave(&mut self, retire: bool, now: Instant) {
        if self.phase != Phase::Running {
            return;
        }
        self.phase = Phase::Leaving;
        self.me.leave(retire, now);
        self.timers.clear();
        let Record { node, boot, incarnation, .. } = *self.me.record;
        let live: Vec<_> = self.table.iter().filter(|entry| entry.is_live()).map(Entry::node).collect();
        let mut notified = false;
        for to in live {
            let Some(entry) = self.table.get(&to) else {
                continue;
            };
            let (stream, datagrams) = (entry.is_open(), entry.link().datagrams);
            let goodbye = Message::Leave { boot, incarnation, retired: retire };
            if stream {
                self.send(to, Via::Stream, goodbye.clone());
            }
            if datagrams {
                self.send(to, Via::Datagram, goodbye);
            }
            notified |= stream || datagrams;
        }
        sometimes!("goodbye", notified);
        sometimes!("goodbye to nobody", !notified);
        if !notified {
            self.act(Action::LeftDone);
            return;
        }
        self.gossip = Queue::default();
        self.gossip.push(node, false);
        self.timers.arm(Timer::Gossip, now + self.config.gossip_interval);
        let rounds = self.config.gossip_interval * 3 + self.config.gossip_interval / 2;
        self.timers.arm(Timer::Leave, now + rounds.min(self.config.leave_timeout));
    }

    /// Retires a member cluster-wide. A running member refutes this and rejoins.
    ///
    /// # Errors
    /// If the member is unknown, is this node, or is alive and `force` is not set.
    pub fn force_leave(&mut self, who: &NodeId, force: bool, now: Instant) -> Result<(), ForceLeaveError> {
        if *who == self.me.record.node {
            return Err(ForceLeaveError::Myself);
        }
        let entry = self.table.get(who).ok_or(ForceLeaveError::Unknown)?;
        if entry.is_live() && !entry.restored && !force {
            return Err(ForceLeaveError::Alive);
        }
        let mut state = entry.state();
        (state.status, state.retired) = (Status::Left, true);
        let accuser = Some(self.me.record.node);
        self.install(state, Standing { accuser, ..Standing::ALIVE }, now);
        Ok(())
    }

    /// Treats a node as retired regardless of later updates.
    pub fn evict(&mut self, node: NodeId, now: Instant) {
        self.evicted.insert(node);
        // Fails harmlessly for unknown nodes and this node.
        let _ = self.force_leave(&node, true, now);
        self.departures.mark_retired(&node, []);
    }

    /// Reverts [`Self::evict`].
    pub fn readmit(&mut self, node: &NodeId) {
        self.evicted.remove(node);
    }

    /// The nodes blocked by [`Self::evict`].
    #[must_use]
    pub const fn evicted(&self) -> &BTreeSet<NodeId> {
        &self.evicted
    }

    /// All members, this node first.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        std::iter::once(self.me().clone()).chain(self.table.iter().map(Entry::member))
    }

    /// Looks up a member, which may be this node.
    #[must_use]
    pub fn member(&self, node: &NodeId) -> Option<Member> {
        if *node == self.me.record.node {
            return Some(self.me().clone());
        }
        self.table.get(node).map(Entry::member)
    }

    /// Looks up the record of a member, which may be this node.
    #[must_use]
    pub fn record(&self, node: &NodeId) -> Option<&Record> {
        self.record_and_status(node).map(|(record, _)| record)
    }

    /// A cheaper [`Self::member`].
    #[must_use]
    pub fn record_and_status(&self, node: &NodeId) -> Option<(&Record, Status)> {
        if *node == self.me.record.node {
            return Some((&self.me.record, self.me.status));
        }
        self.table.get(node).map(|entry| (&**entry.record(), entry.status))
    }

    /// The record of a member that is not evicted.
    #[must_use]
    pub fn admitted(&self, node: &NodeId) -> Option<&Record> {
        self.record(node).filter(|_| !self.evicted.contains(node))
    }

    /// A member's accuser, and whether its connection was refused.
    #[must_use]
    pub fn accusation(&self, node: &NodeId) -> (Option<NodeId>, bool) {
        self.table.get(node).map_or((None, false), |entry| (entry.contact().accuser, entry.contact().refused))
    }

    /// This node as a member.
    #[must_use]
    pub const fn me(&self) -> &Member {
        self.me.member()
    }

    /// Member count, including this node.
    #[must_use]
    pub fn known(&self) -> usize {
        self.table.len() + 1
    }

    /// A hash of the member table, ignoring suspicions.
    #[must_use]
    pub fn view_hash(&self) -> u64 {
        self.table.view().wrapping_add(self.me.hash())
    }

    pub(crate) fn strangers(&self) -> usize {
        self.streams.strangers()
    }

    /// Whether no stream is open.
    #[must_use]
    pub const fn isolated(&self) -> bool {
        self.streams.is_empty()
    }

    /// See [`Action::Fenced`].
    #[must_use]
    pub const fn is_fenced(&self) -> bool {
        matches!(self.phase, Phase::Fenced)
    }

    /// A copy of the counters since startup.
    #[must_use]
    pub const fn stats(&self) -> Stats {
        self.stats
    }

    /// The input for [`Self::restore`]: each peer's record, status, and whether it is expected.
    #[must_use]
    pub fn persistent(&self) -> Vec<(Arc<Record>, Status, bool)> {
        let status = |entry: &Entry| {
            if entry.restored { entry.restored_from } else { entry.status }
        };
        self.table.iter().map(|entry| (Arc::clone(entry.record()), status(entry), entry.is_expected)).collect()
    }

    /// Whether [`Self::persistent`] changed since the last call.
    pub fn take_dirty(&mut self) -> bool {
        std::mem::take(&mut self.dirty)
    }

    pub(super) fn buckets(&self) -> Vec<u64> {
        let mut buckets = self.table.buckets().to_vec();
        debug_assert_eq!(buckets.len(), BUCKETS);
        if let Some(mine) = buckets.get_mut(bucket(&self.me.record.node)) {
            *mine = mine.wrapping_add(self.me.hash());
        }
        buckets
    }

    pub(super) fn act(&mut self, action: Action) {
        if self.actions.len() < ACTIONS_MAX {
            self.actions.push_back(action);
        } else {
            self.stats.actions_dropped += 1;
        }
    }

    pub(super) fn send(&mut self, to: NodeId, via: Via, message: Message) {
        self.act(Action::Send { to, via, message });
    }

    pub(super) fn jitter(&mut self, most: Duration) -> Duration {
        Duration::from_micros(self.random.below(u64::try_from(most.as_micros()).unwrap_or(u64::MAX)))
    }

    pub(super) fn live(&self) -> usize {
        self.table.live() + 1
    }

    pub(super) fn is_running(&self) -> bool {
        self.phase == Phase::Running
    }
}
