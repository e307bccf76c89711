//! The events that wait for paused or busy processes.
//!
//! A paused process handles nothing until it resumes. A process with a slow CPU works through its backlog in *turns*:
//! it handles one event, and is then busy for a while.

use std::collections::VecDeque;

use knot_engine::Instant;
use knot_engine::documents::Document;

use super::cluster::Cluster;
use super::queue::SimEvent;
use crate::models::network::Delivery;

/// The socket buffer of a paused process.
const SOCKET_DATAGRAMS_MAX: usize = 256;

/// The waiting events of each server, oldest first.
pub(super) struct Backlogs<D: Document>(Vec<VecDeque<SimEvent<D>>>);

impl<D: Document> Backlogs<D> {
    pub(super) fn new(nodes: usize) -> Self {
        Self((0..nodes).map(|_| VecDeque::new()).collect())
    }

    /// Charges the process the CPU time of one event. Returns false instead if it is paused or busy.
    pub(super) fn try_begin_event(&mut self, cluster: &mut Cluster<D>, node: usize) -> bool {
        let now = cluster.now;
        let has_backlog = !self.0[node].is_empty();
        let node = &mut cluster.nodes[node];
        let is_busy = !node.slow.is_empty() && (has_backlog || now < node.busy_until);
        if node.paused > 0 || is_busy {
            return false;
        }

        node.busy_until = now + node.slow.iter().sum();
        true
    }

    /// Appends an event to the backlog. A datagram is dropped if the socket buffer is full.
    pub(super) fn defer(&mut self, cluster: &mut Cluster<D>, node: usize, event: SimEvent<D>) {
        let backlog = &mut self.0[node];
        let is_datagram = |event: &SimEvent<D>| matches!(event, SimEvent::Network(Delivery::Datagram { .. }));
        let full =
            is_datagram(&event) && backlog.iter().filter(|event| is_datagram(event)).count() >= SOCKET_DATAGRAMS_MAX;
        if full {
            return;
        }

        backlog.push_back(event);
        if cluster.nodes[node].paused == 0 {
            self.schedule_turn(cluster, node, cluster.nodes[node].busy_until);
        }
    }

    /// Schedules the next turn, unless one is already scheduled.
    fn schedule_turn(&mut self, cluster: &mut Cluster<D>, node: usize, at: Instant) {
        if !std::mem::replace(&mut cluster.nodes[node].has_turn, true) {
            cluster.schedule(at, SimEvent::Turn(node));
        }
    }

    /// Takes the oldest event of the backlog, and charges its CPU time.
    pub(super) fn on_turn(&mut self, cluster: &mut Cluster<D>, node: usize) -> Option<SimEvent<D>> {
        cluster.nodes[node].has_turn = false;
        if cluster.nodes[node].paused > 0 {
            return None;
        }

        let event = self.0[node].pop_front()?;
        let free_at = cluster.now + cluster.nodes[node].slow.iter().sum();
        cluster.nodes[node].busy_until = free_at;
        if !self.0[node].is_empty() {
            self.schedule_turn(cluster, node, free_at);
        }
        Some(event)
    }

    /// Drops the backlog of a process that has ended. Pending connection attempts must still fail.
    pub(super) fn process_ended(&mut self, cluster: &mut Cluster<D>, node: usize) {
        let attempts = std::mem::take(&mut self.0[node]).into_iter();
        for attempt in attempts.filter(|event| matches!(event, SimEvent::Network(Delivery::Connect(_)))) {
            cluster.schedule(cluster.now, attempt);
        }
    }

    /// Releases the backlog, one event at a time if the CPU is still slow.
    pub(super) fn resume(&mut self, cluster: &mut Cluster<D>, node: usize) {
        if cluster.nodes[node].paused > 0 {
            return;
        }

        if cluster.nodes[node].slow.is_empty() {
            for event in std::mem::take(&mut self.0[node]) {
                cluster.schedule(cluster.now, event);
            }
        } else if !self.0[node].is_empty() {
            self.schedule_turn(cluster, node, cluster.now);
        }
    }
}

/// The server that processes an event.
pub(super) fn node_of<D: Document>(cluster: &Cluster<D>, event: &SimEvent<D>) -> Option<usize> {
    match event {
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
