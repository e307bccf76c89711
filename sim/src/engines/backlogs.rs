//! The events that wait for paused or busy processes.

use std::collections::VecDeque;

use knot_engine::Instant;
use knot_engine::documents::Document;

use super::cluster::Cluster;
use super::queue::SimEvent;
use crate::models::network::Delivery;

/// The socket buffer of a paused process.
const SOCKET_DATAGRAMS_MAX: usize = 256;

pub(super) struct Backlogs<D: Document>(Vec<VecDeque<SimEvent<D>>>);

impl<D: Document> Backlogs<D> {
    pub(super) fn new(nodes: usize) -> Self {
        Self((0..nodes).map(|_| VecDeque::new()).collect())
    }

    /// Whether the process is paused or busy. If not, charges it the CPU time of one event.
    pub(super) fn is_suspended(&mut self, cluster: &mut Cluster<D>, node: usize) -> bool {
        let (now, waits) = (cluster.now, !self.0[node].is_empty());
        let node = &mut cluster.nodes[node];
        let busy = !node.slow.is_empty() && (waits || now < node.busy_until);
        if node.paused == 0 && !busy {
            node.busy_until = now + node.slow.iter().sum();
        }
        node.paused > 0 || busy
    }

    pub(super) fn defer(&mut self, cluster: &mut Cluster<D>, node: usize, what: SimEvent<D>) {
        let backlog = &mut self.0[node];
        let is_datagram = |what: &SimEvent<D>| matches!(what, SimEvent::Network(Delivery::Datagram { .. }));
        let full =
            is_datagram(&what) && backlog.iter().filter(|what| is_datagram(what)).count() >= SOCKET_DATAGRAMS_MAX;
        if full {
            return;
        }
        backlog.push_back(what);
        if cluster.nodes[node].paused == 0 {
            self.schedule_turn(cluster, node, cluster.nodes[node].busy_until);
        }
    }

    /// At most one turn is scheduled.
    fn schedule_turn(&mut self, cluster: &mut Cluster<D>, node: usize, at: Instant) {
        if !std::mem::replace(&mut cluster.nodes[node].has_turn, true) {
            cluster.insert(at, SimEvent::Turn(node));
        }
    }

    /// The oldest event in the backlog.
    pub(super) fn on_turn(&mut self, cluster: &mut Cluster<D>, node: usize) -> Option<SimEvent<D>> {
        cluster.nodes[node].has_turn = false;
        if cluster.nodes[node].paused > 0 {
            return None;
        }
        let what = self.0[node].pop_front()?;
        let free = cluster.now + cluster.nodes[node].slow.iter().sum();
        cluster.nodes[node].busy_until = free;
        if !self.0[node].is_empty() {
            self.schedule_turn(cluster, node, free);
        }
        Some(what)
    }

    /// Drops the backlog of a process that has ended. Pending connection attempts must still fail.
    pub(super) fn process_ended(&mut self, cluster: &mut Cluster<D>, node: usize) {
        let attempts = std::mem::take(&mut self.0[node]).into_iter();
        for attempt in attempts.filter(|what| matches!(what, SimEvent::Network(Delivery::Connect(_)))) {
            cluster.insert(cluster.now, attempt);
        }
    }

    /// Releases the backlog, one event at a time if the CPU is still slow.
    pub(super) fn resume(&mut self, cluster: &mut Cluster<D>, node: usize) {
        if cluster.nodes[node].paused > 0 || !cluster.nodes[node].slow.is_empty() {
            if cluster.nodes[node].paused == 0 && !self.0[node].is_empty() {
                self.schedule_turn(cluster, node, cluster.now);
            }
            return;
        }
        for what in std::mem::take(&mut self.0[node]) {
            cluster.insert(cluster.now, what);
        }
    }
}

/// The server that processes an event.
pub(super) fn node_of<D: Document>(cluster: &Cluster<D>, what: &SimEvent<D>) -> Option<usize> {
    match what {
        SimEvent::Network(delivery) => match delivery {
            Delivery::Datagram { to, .. } => Some(*to),
            Delivery::Session { to, .. } => Some(to.node),
            Delivery::Opened { stream, side, .. }
            | Delivery::Arrive { stream, side, .. }
            | Delivery::Departed { stream, side, .. }
            | Delivery::Break { stream, side, .. } => cluster.streams.node_of(*stream, *side),
            Delivery::Connect(attempt) => Some(attempt.to),
            Delivery::Retry { .. } | Delivery::GiveUp { .. } => None,
        },
        SimEvent::Wake(process, _)
        | SimEvent::Circuit(process, ..)
        | SimEvent::CommitDone(process)
        | SimEvent::Load(process, ..)
        | SimEvent::Verdict(process, _)
        | SimEvent::Exit(process) => Some(process.node),
        SimEvent::Operation(index) => Some(cluster.scenario.operations[*index].node),
        SimEvent::ForgedRead(node, _) | SimEvent::Arrives(node, _) => Some(*node),
        SimEvent::FaultBegins(_)
        | SimEvent::FaultEnds(_)
        | SimEvent::Start(_)
        | SimEvent::Turn(_)
        | SimEvent::Spread(_)
        | SimEvent::Overdue(_)
        | SimEvent::PeriodicCheck
        | SimEvent::MembershipCheck => None,
    }
}
