//! Executes engine outputs, as the server's driver does.
//!
//! Checkers inspect each message and batch before it reaches the network or the disk.
//!
//! The *tap* is the checkers' record of each disk. A `Plan` collects the network events that one output causes.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::Document;
use knot_engine::{Address, Output, SessionId, Table};

use super::queue::SimEvent;
use super::{World, injection, observe, retention, split};
use crate::checker;
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::models::disk::Batch;
use crate::models::network::{Plan, Process};
use crate::results::panics::Blame;

/// Outputs in a row before an engine counts as stuck.
const OUTPUTS_MAX: u32 = 200_000;
/// The shortest *verification*: a background job that tests changes by applying them.
const VERIFICATION_MIN_US: u64 = 50;
const VERIFICATION_MAX_US: u64 = 5_000;
const VERIFICATION_BUSY_MAX_US: u64 = 300_000;
/// One run in this many has slow verifications.
const BUSY_ONE_IN: usize = 4;

/// Draws the longest duration of a verification in this run.
pub(super) fn verification_max_us(draw: &mut Draw) -> u64 {
    if draw.index(BUSY_ONE_IN) == 0 { VERIFICATION_BUSY_MAX_US } else { VERIFICATION_MAX_US }
}

impl<D: Document> World<D> {
    /// Executes all outputs, then schedules the next timer.
    pub(super) fn drain(&mut self, process: Process) {
        let _blame = Blame::new(Some(process.node), self.cluster.now);
        let mut outputs = 0;
        self.on_marks(process.node);
        while let Some(running) = &mut self.cluster.nodes[process.node].running
            && running.start == process.start
            && let Some(output) = running.engine.poll_output()
        {
            outputs += 1;
            if outputs > OUTPUTS_MAX {
                let stuck = || "endless outputs".to_owned();
                self.referee.at(self.cluster.now).report(Invariant::Progress, process.node, stuck);
                return;
            }
            self.perform(process, output);
            self.on_marks(process.node);
        }
        self.on_marks(process.node);
        self.cluster.schedule_wake(process);
    }

    /// Drains the process that a workload has asked, if any.
    pub(super) fn drain_if_asked(&mut self, asked: Option<Process>) {
        if let Some(process) = asked {
            self.drain(process);
        }
    }

    fn perform(&mut self, process: Process, output: Output<D>) {
        let node = process.node;
        let now = self.cluster.now;
        let mut plan = self.cluster.plan();

        match output {
            Output::SendDatagram { to, bytes } => self.send_datagram(node, &to, &bytes, &mut plan),
            Output::OpenSession { session, address } => {
                let to = self.cluster.resolve(&address);
                let end = (process, session);
                self.cluster.trace.log(now, node, || format!("{session:?} connects to {address}"));
                self.cluster.streams.connect(&mut self.cluster.links, end, to, now, &mut plan);
            }
            Output::SendFrame { session, frame } => self.send_frame(process, session, frame, &mut plan),
            Output::OpenCircuit { session, carrier, opens } => {
                self.cluster
                    .trace
                    .log(now, node, || format!("{session:?} goes through {carrier}, opened here: {opens}"));
                self.circuits.open_circuit(&mut self.cluster, process, session, opens);
            }
            Output::Circuit { session, step } => self.circuits.on_circuit(&mut self.cluster, process, session, step),
            Output::CloseSession { session, why } => {
                self.checkers.pairs.on_close(&self.cluster, &mut self.referee.at(self.cluster.now), process, session);
                self.cluster.trace.log(now, node, || format!("{session:?} closed by it: {why}"));
                self.circuits.close_circuit(&mut self.cluster, process, session);
                self.cluster.streams.close(&mut self.cluster.links, (process, session), now, &mut plan);
            }

            Output::Persist { batch, epoch, rewrite_tail, mut writes } => {
                // In a scale measurement, the servers never restart, so nothing reads their member rows.
                if self.cluster.is_introduced {
                    writes.retain(|write| write.table != Table::Meta);
                }
                self.persist(process, Batch { id: batch, epoch, rewrite_tail, writes })
            }
            Output::Load { load, query } => {
                let wait = self.cluster.nodes[node].disk.latency();
                self.cluster.schedule(now + wait, SimEvent::Load(process, load, query));
            }

            Output::Verify(job) => {
                let wait = Duration::from_micros(self.verdicts.between(VERIFICATION_MIN_US, self.verification_max_us));
                let verdict = Box::new(job.run());
                self.cluster.schedule(now + wait, SimEvent::Verdict(process, verdict));
            }
            Output::Event(event) => self.on_event(process, event),
        }
        self.cluster.schedule_plan(plan);
    }

    /// Checks and sends a datagram. It is lost if no server has the address.
    fn send_datagram(&mut self, from: usize, address: &Address, bytes: &Bytes, plan: &mut Plan) {
        let now = self.cluster.now;
        let cx = &mut self.referee.at(now);
        checker::content::check_datagram(cx, from, bytes, self.cluster.scenario.sealed);
        let Some(to) = self.cluster.resolve(address) else { return };
        self.evictions.check_eviction(&self.cluster, cx, from, to, None);

        self.cluster.links.send_datagram((from, to), bytes, now, plan);
        observe::observe_datagram(&mut self.cluster, from, to, bytes, plan);
        injection::send_unknown(&mut self.cluster, &mut self.later, from, to);
    }

    /// Checks and sends a frame. A later release or a hostile member may add more.
    fn send_frame(&mut self, process: Process, session: SessionId, frame: Bytes, plan: &mut Plan) {
        let cx = &mut self.referee.at(self.cluster.now);
        checker::durability::check_sent(cx, process.node, &frame);
        checker::queues::check_length(cx, process.node, &frame);
        if let Some(to) = self.circuits.peer_of(&self.cluster, cx.facts, process, session) {
            self.evictions.check_eviction(&self.cluster, cx, process.node, to, Some(&frame));
            checker::entitlement::check_entitled(cx, process.node, to, &frame);
            self.checkers.comparisons.on_frame(&self.cluster, cx, (process, session), to, &frame);
            if self.waits_for_peers {
                self.checkers.pushes.check_held(cx, process.node, to, &frame);
            }
            observe::observe_frame(&mut self.cluster, process, session, to, &frame);
        }

        let end = (process, session);
        self.circuits.send(&mut self.cluster, end, frame.clone(), plan);

        if injection::is_later(&self.cluster, process.node)
            && let Some(unknown) = self.later.frame()
        {
            self.circuits.send(&mut self.cluster, end, unknown, plan);
        }
        injection::send_forged(
            &mut self.cluster,
            &mut self.referee,
            &mut self.hostile,
            &mut self.circuits,
            end,
            &frame,
            plan,
        );
    }

    /// Checks a batch and queues it on the disk, unless the process crashes at this operation.
    fn persist(&mut self, process: Process, batch: Batch) {
        let node = process.node;
        self.cluster.trace.log(self.cluster.now, node, || {
            let count = batch.writes.len();
            format!("{:?} of {count} writes, epoch {}, rewrites tail {}", batch.id, batch.epoch, batch.rewrite_tail)
        });
        for write in &batch.writes {
            self.cluster.trace.add(self.cluster.now, node, "write", &write.key);
        }

        let changes = self.referee.facts.tap.read(&batch.writes);
        let cx = &mut self.referee.at(self.cluster.now);
        checker::durability::check_stored(cx, &mut self.checkers.identity, node, &changes);
        split::on_stored(&mut self.cluster, &mut self.referee, &mut self.checkers.origins, node, &changes);

        // A dependency may be in the same batch, so the tap records the batch first.
        self.referee.facts.tap.on_persist(node, &changes);
        for &number in &changes {
            checker::durability::check_dependencies(&mut self.referee.at(self.cluster.now), node, number);
        }
        retention::check_trims(&self.cluster, &mut self.referee, node, &batch);

        if self.crashes_at_storage(node) {
            return;
        }
        if let Some(wait) = self.cluster.nodes[node].disk.persist(batch) {
            self.cluster.schedule(self.cluster.now + wait, SimEvent::CommitDone(process));
        }
    }
}
