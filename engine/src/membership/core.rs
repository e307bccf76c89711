//! What every step of the protocol works on: the member table, the timers and the queue of actions.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::action::{Action, TimerKind};
use super::config::Config;
use super::entry::{Detail, to_update};
use super::me::Me;
use super::message::{BUCKETS, Message, Standing, Update, Via};
use super::table::{MemberTable, bucket};
use super::timers::Timers;
use super::{MEMBERS_MAX, Record};
use crate::drain;
use crate::faults::Faults;
use crate::identity::NodeId;
use crate::random::Random;
use crate::time::Instant;

/// Above this cluster size, periodic retries slow down to keep their total rate constant.
const FULL_RATE_MEMBERS_MAX: usize = 64;
/// Capacity of the action queue. Overflow is dropped and counted; gossip and sync repair the loss.
pub const ACTIONS_MAX: usize = 4 * MEMBERS_MAX;

/// A [`TimerKind`] with its subject: a member, or the sequence number of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// Start the next probe.
    Probe,
    /// The direct phase of a probe times out.
    ProbeDirect(u32),
    /// The indirect phase of a probe times out.
    ProbeEnd(u32),
    /// A probe that this node makes for another times out.
    Delegated(u32),
    /// A suspect member's time to refute ends.
    Suspicion(NodeId),
    /// Send queued updates.
    Gossip,
    /// Dial a member.
    Connect(NodeId),
    /// Dial the seed addresses.
    Seeds,
    /// Ping the next suspect or failed member.
    Failed,
    /// Select the neighbours with which to keep sessions.
    Mesh,
    /// Drop a member that has failed or left from the table.
    Reap(NodeId),
    /// Stop announcing a graceful leave.
    Leave,
}

impl Timer {
    pub(super) const fn kind(self) -> TimerKind {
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
    /// Reports about a member that were rejected as implausible, or that the member itself denied.
    pub disowned: u64,
    /// Records dropped because the table was full.
    pub table_full: u64,
    /// Actions dropped because [`ACTIONS_MAX`] were already queued.
    pub actions_dropped: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    /// This node is announcing a graceful leave.
    Leaving,
    /// This node has yielded to a duplicate process, and ignores all messages.
    Fenced,
}

/// The lowest part, which the others borrow for one call. It holds nothing that belongs to a single sub-protocol.
#[derive(Clone, Debug)]
pub(super) struct Core {
    pub(super) config: Config,
    pub(super) faults: Faults,
    pub(super) random: Random,
    pub(super) me: Me,
    pub(super) phase: Phase,
    pub(super) table: MemberTable,
    pub(super) timers: Timers<Timer>,
    pub(super) stats: Stats,
    evicted: BTreeSet<NodeId>,
    actions: VecDeque<Action>,
}

impl Core {
    pub(super) fn new(config: Config, me: Record, random: Random, faults: Faults, now: Instant) -> Self {
        Self {
            me: Me::new(config.records.share(Arc::new(me)), now),
            config,
            faults,
            random,
            phase: Phase::Running,
            table: MemberTable::new(),
            timers: Timers::new(),
            stats: Stats::default(),
            evicted: BTreeSet::new(),
            actions: VecDeque::new(),
        }
    }

    pub(super) fn poll_action(&mut self) -> Option<Action> {
        drain::next(&mut self.actions)
    }

    pub(super) const fn evicted(&self) -> &BTreeSet<NodeId> {
        &self.evicted
    }

    pub(super) fn evict(&mut self, node: NodeId) {
        self.evicted.insert(node);
    }

    pub(super) fn readmit(&mut self, node: &NodeId) {
        self.evicted.remove(node);
    }

    /// Queues an action for the engine.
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

    /// Draws a duration below `most`.
    pub(super) fn jitter(&mut self, most: Duration) -> Duration {
        Duration::from_micros(self.random.below(u64::try_from(most.as_micros()).unwrap_or(u64::MAX)))
    }

    /// The number of live members, including this node.
    pub(super) fn live(&self) -> usize {
        self.table.live() + 1
    }

    pub(super) fn is_running(&self) -> bool {
        self.phase == Phase::Running
    }

    /// The factor for the intervals of periodic retries; see [`FULL_RATE_MEMBERS_MAX`].
    pub(super) fn retry_slowdown(&self) -> u32 {
        u32::try_from(self.live() / FULL_RATE_MEMBERS_MAX).unwrap_or(u32::MAX).max(1)
    }

    /// A hash of the member table, ignoring suspicions.
    pub(super) fn view_hash(&self) -> u64 {
        self.table.view().wrapping_add(self.me.hash())
    }

    /// [`Self::view_hash`] as messages carry it.
    pub(super) fn view(&self) -> [u8; 8] {
        self.view_hash().to_le_bytes()
    }

    /// The hash of each bucket of the table, including this node.
    pub(super) fn buckets(&self) -> Vec<u64> {
        let mut buckets = self.table.buckets().to_vec();
        assert_eq!(buckets.len(), BUCKETS);
        if let Some(mine) = buckets.get_mut(bucket(&self.me.record.node)) {
            *mine = mine.wrapping_add(self.me.hash());
        }
        buckets
    }

    /// What this node tells others about `node`. Returns `None` for an unknown, evicted or restored member.
    pub(super) fn update_of(&self, node: &NodeId, detail: Detail, now: Instant) -> Option<Update> {
        // A peer unaware of the eviction would forward this, and the evicted node would refute it endlessly.
        if self.evicted().contains(node) {
            return None;
        }

        if *node == self.me.record.node {
            let standing = Standing { status: self.me.status, retired: !self.me.is_expected(), ..Standing::ALIVE };
            return Some(to_update(&self.me.record, standing, detail));
        }

        let entry = self.table.get(node)?;
        if entry.restored { None } else { Some(entry.to_update(detail, now)) }
    }
}
