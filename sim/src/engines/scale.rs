//! Manual control of a world, for scale measurements.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::membership::{Member, Status};
use knot_engine::{Engine, Faults, Instant};

use super::queue::SimEvent;
use super::{SERVERS_MAX, World, clients};
use crate::checker::idle::Sent;
use crate::models::network::Process;
use crate::observation::watch::{End, Watch};
use crate::scenario::Scenario;

/// A world that its caller advances step by step. It has no final audit.
pub(crate) struct ManualWorld<D: Document>(World<D>);

impl<D: Document> ManualWorld<D> {
    pub(crate) fn new(scenario: Scenario) -> Self {
        Self(World::new(scenario, Faults::default(), Watch::default(), None))
    }

    /// Starts all servers with complete member tables. They must not be restarted.
    pub(crate) fn introduced(scenario: Scenario) -> Self {
        let mut this = Self::new(scenario);
        this.0.cluster.is_introduced = true;
        this.introduce_all();
        this
    }

    pub(crate) fn sent(&self) -> BTreeMap<usize, Sent> {
        self.0.cluster.sent()
    }

    pub(crate) const fn frames(&self) -> u64 {
        self.0.cluster.links.counts.frames
    }

    /// Runs the world for `time`. Returns false after a violation.
    pub(crate) fn advance(&mut self, time: Duration) -> bool {
        let end = self.0.cluster.now + time;
        self.0.run_until(end);
        self.0.referee.violations.is_empty()
    }

    pub(crate) fn now(&self) -> Instant {
        self.0.cluster.now
    }

    /// The first violation, if any.
    pub(crate) fn first_violation(&self) -> Option<String> {
        self.0.referee.violations.first().map(ToString::to_string)
    }

    pub(crate) fn false_failures(&self) -> u64 {
        self.0.checkers.accuracy.false_failures()
    }

    pub(crate) fn engines(&self) -> impl Iterator<Item = (usize, &Engine<D>)> {
        self.0.cluster.nodes.iter().filter_map(|node| Some((node.index, &node.running.as_ref()?.engine)))
    }

    /// Schedules a server's start for now.
    pub(crate) fn start(&mut self, node: usize) {
        self.0.cluster.schedule(self.0.cluster.now, SimEvent::Start(node));
    }

    /// Kills a server's process; its host refuses connections.
    pub(crate) fn kill(&mut self, node: usize) {
        self.0.end_process(node, End::Killed);
    }

    /// Changes the address for the next start.
    pub(crate) fn move_away(&mut self, node: usize) {
        self.0.cluster.nodes[node].moves += 1;
    }

    /// Fills all member tables without a join. Call it first.
    pub(crate) fn introduce_all(&mut self) {
        // The servers have started, and no message has been sent.
        self.advance(Duration::from_micros(1));
        let mut records: Vec<_> = self.engines().map(|(_, engine)| engine.me().record.clone()).collect();
        records.sort_by_key(|record| record.node);

        for node in 0..self.0.cluster.nodes.len() {
            let Some(running) = &mut self.0.cluster.nodes[node].running else { continue };
            running.engine.introduce(&records, self.0.cluster.now);

            // An introduction emits no events, and only small clusters are checked for those.
            if records.len() <= SERVERS_MAX {
                let me = running.engine.me().record.node;
                let others = records.iter().filter(|record| record.node != me);
                running.reported.extend(others.map(|record| (record.node, Status::Alive)));
            }

            let process = Process { node, start: running.start };
            self.0.drain(process);
        }
    }

    /// Runs the scenario's operation with this index now.
    pub(crate) fn operate(&mut self, index: usize) {
        let asked = clients::on_operation(&mut self.0.cluster, &mut self.0.referee, index);
        self.0.drain_if_asked(asked);
    }

    /// The entry for `node` in the member table of `observer`.
    pub(crate) fn seen(&self, observer: &Engine<D>, node: usize) -> Option<(Status, Member)> {
        let member = observer.member(&self.0.cluster.nodes[node].key.node_id())?;
        Some((member.status, member))
    }
}
