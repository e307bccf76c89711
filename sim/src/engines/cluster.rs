//! The simulated machines and their network, at one instant. Checkers read it, and workloads ask its engines.
//!
//! Many methods tell whether the conditions for some deadline hold. In a *full mesh*, each server keeps a stream to
//! every other. A server is *active* if it runs and has neither left nor been fenced.
//!
//! The *core* is the set of servers whose faults end: all of them, unless the scenario names some. If it does, the
//! others may stay faulty, and most deadlines do not apply.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::membership::Records;
use knot_engine::{Address, Engine, Faults, Instant, NodeId};

use super::calm::Calm;
use super::queue::{Queue, SimEvent};
use super::timeline::{Timeline, is_crash_or_leave};
use crate::checker::Facts;
use crate::checker::convergence::STALL_MAX;
use crate::checker::idle::Sent;
use crate::checker::propagation::Timing;
use crate::models::network::{Links, Plan, Process, Streams, parse_address};
use crate::models::node::{Node, Running};
use crate::observation::state::{NodeState, ProcessState};
use crate::observation::trace::Trace;
use crate::observation::watch::Watch;
use crate::results::report::Counts;
use crate::scenario::{FaultKind, SEEDS, Scenario};

/// Helpers per indirect probe.
const HELPERS: usize = 3;
/// A key in the engine's traffic statistics.
const DATAGRAM: &str = "datagram";

pub(super) struct Cluster<D: Document> {
    pub(super) scenario: Scenario,
    /// The bugs planted in every engine.
    pub(super) planted: Faults,
    pub(super) now: Instant,
    pub(super) nodes: Vec<Node<D>>,
    pub(super) links: Links,
    pub(super) streams: Streams,
    pub(super) calm: Calm,
    pub(super) timeline: Timeline,
    pub(super) trace: Trace,
    pub(super) counts: Counts,
    /// The servers know each other from the start, and never restart. So they get no seeds, and their disks need not
    /// keep the rows that list all members, which would take 14 GB for 10,000 servers.
    pub(super) is_introduced: bool,
    /// Several clusters have held data, so some servers may never meet.
    pub(super) is_split: bool,
    queue: Queue<D>,
    spare_plan: Plan,
}

impl<D: Document> Cluster<D> {
    pub(super) fn new(scenario: Scenario, planted: Faults, watch: Watch) -> Self {
        let records = Records::shared();
        let nodes: Vec<Node<D>> =
            (0..scenario.nodes.len()).map(|index| Node::new(index, &scenario, &records)).collect();
        Self {
            planted,
            now: Instant::ZERO,
            links: Links::new(scenario.seed, &scenario.network, &scenario.nodes),
            streams: Streams::default(),
            calm: Calm::default(),
            timeline: Timeline::new(&scenario, nodes[0].membership()),
            trace: Trace::new(watch),
            counts: Counts::default(),
            is_introduced: false,
            is_split: false,
            queue: Queue::default(),
            spare_plan: Plan::new(),
            nodes,
            scenario,
        }
    }

    /// Advances to the next event before `end`.
    pub(super) fn next_before(&mut self, end: Instant) -> Option<SimEvent<D>> {
        let (at, event) = self.queue.pop_before(end)?;
        self.now = at;
        Some(event)
    }

    pub(super) fn is_fenced(&self, node: usize) -> bool {
        self.nodes[node].running.as_ref().is_some_and(|running| running.fenced.is_some())
    }

    /// The server's process, unless it is about to stop.
    pub(super) fn active(&self, node: usize) -> Option<&Running<D>> {
        self.nodes[node].running.as_ref().filter(|running| !running.engine.has_left())
    }

    pub(super) fn id_of(&self, node: usize) -> NodeId {
        self.nodes[node].key.node_id()
    }

    /// Time since either server started or any fault changed.
    pub(super) fn both_healthy_for(&self, one: &Running<D>, other: &Running<D>) -> Duration {
        self.now.since(one.since.max(other.since).max(self.calm.changed_at()))
    }

    /// Whether all active faults match. A split counts as a fault that never does.
    pub(super) fn has_only_faults(&self, is_allowed: impl Fn(&FaultKind) -> bool) -> bool {
        !self.is_split && self.calm.active().iter().all(|index| is_allowed(&self.scenario.faults[*index].kind))
    }

    /// Whether datagrams are reliable and timely in a full mesh; streams may stall.
    pub(super) fn datagrams_pass(&self) -> bool {
        let network = &self.scenario.network;
        let is_rate_limited = network.links.iter().any(|link| link.bytes_per_s.is_some());
        self.has_only_faults(|kind| matches!(kind, FaultKind::StreamsStall { .. }))
            && self.scenario.core.is_empty()
            && network.loss_per_mille_most() == 0
            && !is_rate_limited
            && self.is_full_mesh()
    }

    /// Whether the cluster is a full mesh on a reliable network, without active faults.
    pub(super) fn is_healthy(&self) -> bool {
        self.calm.active().is_empty() && self.datagrams_pass()
    }

    /// How long repair may take to begin once faults have ended. If the sides of a partition have dropped each other
    /// from their member tables, they meet again only through a seed.
    pub(super) fn repair_begins_within(&self) -> Duration {
        let timers = self.nodes[0].membership();
        let may_have_dropped_members = timers.failed_retention < self.now.since(Instant::ZERO);
        if may_have_dropped_members { STALL_MAX + timers.seed_refresh } else { STALL_MAX }
    }

    /// Whether the cluster is small enough for a full mesh. Leaves a margin for replaced machines, which stay in the
    /// member table.
    pub(super) fn is_full_mesh(&self) -> bool {
        2 * self.nodes.len() <= self.scenario.bounds.full_mesh
    }

    /// Like [`Self::relay_available_for`], if the cluster is so small that indirect probes use every helper.
    pub(super) fn reachable_for(&self, observer: usize, subject: usize) -> Option<Duration> {
        // All servers but the observer and the subject are possible helpers.
        if self.nodes.len() > HELPERS + 2 {
            return None;
        }
        self.relay_available_for(observer, subject)
    }

    /// How long a relay has been available, if two-way partitions are the only faults.
    pub(super) fn relay_available_for(&self, observer: usize, subject: usize) -> Option<Duration> {
        let only_partitions = self.has_only_faults(|kind| matches!(kind, FaultKind::Partition { one_way: false, .. }));
        if !only_partitions || !self.is_full_mesh() || !self.scenario.core.is_empty() {
            return None;
        }

        let relays =
            (0..self.nodes.len()).filter(|&relay| self.are_linked(relay, observer) && self.are_linked(relay, subject));
        let first_started = relays.filter_map(|relay| self.active(relay)).map(|running| running.since).min()?;
        Some(self.now.since(first_started.max(self.calm.changed_at())))
    }

    /// Whether these are two different servers, and no partition blocks either direction between them.
    fn are_linked(&self, one: usize, other: usize) -> bool {
        one != other && !self.links.is_blocked(one, other) && !self.links.is_blocked(other, one)
    }

    /// The running engines in the healed core.
    pub(super) fn core_engines(&self, facts: &Facts) -> impl Iterator<Item = (usize, &Engine<D>)> {
        let core = self.nodes.iter().filter(|node| !facts.unhealed.contains(&node.index));
        core.filter_map(|node| Some((node.index, &node.running.as_ref()?.engine)))
    }

    /// The position of each running server's change feed.
    pub(super) fn sequences(&self) -> Vec<Option<u64>> {
        self.nodes.iter().map(|node| Some(node.running.as_ref()?.engine.sequence())).collect()
    }

    /// What each running server has sent since its start.
    pub(super) fn sent(&self) -> BTreeMap<usize, Sent> {
        let mut by_node = BTreeMap::new();
        for node in &self.nodes {
            let Some(running) = &node.running else { continue };
            let stats = running.engine.stats();

            let mut sent = Sent { repairs: stats.repairs, ..Sent::default() };
            for (kind, traffic) in &stats.sent {
                if *kind == DATAGRAM {
                    sent.datagram_bytes += traffic.bytes;
                } else {
                    sent.frame_bytes += traffic.bytes;
                }
            }
            by_node.insert(node.index, sent);
        }
        by_node
    }

    /// The time since the last fault, start or stop, and the timing bounds. `None` if those do not apply.
    pub(super) fn quiet(&self) -> Option<(Duration, Arc<Timing>)> {
        let quiet = self.timeline.quiet(self.now)?;
        if self.has_other_faults() { None } else { Some(quiet) }
    }

    /// Whether a fault other than a crash or a leave is active.
    pub(super) fn has_other_faults(&self) -> bool {
        !self.has_only_faults(is_crash_or_leave) || self.nodes.iter().any(|node| node.duplicate.is_some())
    }

    pub(super) fn active_seeds(&self) -> usize {
        (0..self.nodes.len().min(SEEDS)).filter(|seed| self.active(*seed).is_some()).count()
    }

    /// The server at an address; `None` if there is none, or it has moved away.
    pub(super) fn resolve(&self, address: &Address) -> Option<usize> {
        let (node, moves) = parse_address(address)?;
        let known = self.nodes.get(node)?;
        moves.is_none_or(|moves| moves == known.moves).then_some(node)
    }

    pub(super) fn state(&self) -> Vec<NodeState> {
        let nodes = self.nodes.iter().map(|node| {
            let mut state = NodeState::down(node.index, &node.spec.name, &node.spec.zone);
            if let Some(running) = &node.running {
                state.process = if node.paused > 0 { ProcessState::Paused } else { ProcessState::Running };
                state.fill_from(&running.engine, self.now);
            }
            state
        });
        nodes.collect()
    }

    /// Lets stalled streams resume if their links have recovered.
    pub(super) fn links_changed(&mut self) {
        let mut plan = Plan::new();
        self.streams.on_links_changed(&self.links, self.now, &mut plan);
        self.schedule_plan(plan);
    }

    /// Whether the core has been healed. From then on, no fault begins or ends.
    pub(super) fn is_past_healing(&self) -> bool {
        !self.scenario.core.is_empty() && self.now >= self.scenario.quiet_at()
    }

    /// Prevents a server from starting until a matching [`Self::release`].
    pub(super) fn hold_down(&mut self, node: usize) {
        self.nodes[node].held_down += 1;
    }

    /// Restarts the server once no fault keeps it down.
    pub(super) fn release(&mut self, node: usize, wait: Duration) {
        let held = &mut self.nodes[node].held_down;
        *held = held.saturating_sub(1);
        if *held == 0 {
            self.schedule(self.now + wait, SimEvent::Start(node));
        }
    }

    /// Schedules an event. A time in the past counts as now.
    pub(super) fn schedule(&mut self, at: Instant, event: SimEvent<D>) {
        self.queue.insert(at.max(self.now), event);
    }

    /// An empty list of network events that reuses the previous plan's allocation.
    pub(super) fn plan(&mut self) -> Plan {
        std::mem::take(&mut self.spare_plan)
    }

    pub(super) fn schedule_plan(&mut self, mut plan: Plan) {
        for (at, delivery) in plan.drain(..) {
            self.schedule(at, SimEvent::Network(delivery));
        }
        self.spare_plan = plan;
    }

    /// Whether this process is still the server's current one.
    pub(super) fn runs(&self, process: Process) -> bool {
        let running = self.nodes[process.node].running.as_ref();
        running.is_some_and(|running| running.start == process.start)
    }

    pub(super) fn process_of(&self, node: usize) -> Option<Process> {
        let running = self.nodes[node].running.as_ref()?;
        let start = running.start;
        Some(Process { node, start })
    }

    /// Schedules the next timer unless an earlier wake is queued.
    pub(super) fn schedule_wake(&mut self, process: Process) {
        let now = self.now;
        let node = &mut self.nodes[process.node];
        let Some(running) = &mut node.running else {
            return;
        };
        let Some((at, _)) = running.engine.poll_deadline() else {
            return;
        };

        let at = node.clock.shows_at(at).max(now);
        if running.wake_at.is_none_or(|earlier| at < earlier) {
            running.wake_at = Some(at);
            self.schedule(at, SimEvent::Wake(process, at));
        }
    }
}
