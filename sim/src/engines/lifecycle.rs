//! Starts and ends the processes of servers. Like a service manager, it restarts a process that exits by itself.
//!
//! Each fault that keeps a server stopped *holds it down*, and the last release restarts it. Every start and end also
//! resets the checkers' deadlines, which count from the times in `timeline` and `calm`.

use std::time::Duration;

use knot_engine::documents::Document;

use super::queue::SimEvent;
use super::{World, detection, duplicates, observe, retention};
use crate::checker;
use crate::models::ledger::Outcome;
use crate::models::network::{Plan, Process};
use crate::observation::watch::{Answer, End, Observed};
use crate::results::panics::Blame;
use crate::scenario::RESTART_AFTER;

/// A process that is leaving exits after this time at the latest.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

impl<D: Document> World<D> {
    /// Starts a server's process, unless one is running or a fault holds the server down.
    pub(super) fn start(&mut self, node: usize) {
        let _blame = Blame::new(Some(node), self.cluster.now);
        if self.cluster.nodes[node].running.is_some() || self.cluster.nodes[node].held_down > 0 {
            return;
        }

        let now = self.cluster.now;
        detection::check_undetected_crash(&self.cluster, &mut self.referee.at(now), node);
        self.cluster.timeline.on_change(now);
        self.cluster.calm.interrupt(now);
        self.cluster.trace.add(now, node, "starts", &[]);
        self.cluster.trace.log(now, node, || "STARTS".to_owned());

        self.upgrades.upgrade(&mut self.cluster, &mut self.hostile, node);
        let seeds = if self.cluster.is_introduced { 0 } else { self.cluster.nodes.len() };
        let visible = self.cluster.nodes[node].start(seeds, self.cluster.planted, now);

        // The new process knows only what has survived on the disk.
        let durable = self.cluster.nodes[node].disk.durable();
        self.referee.facts.tap.on_disk_read(node, &visible, durable);
        observe::observe_start(&mut self.cluster, &self.referee.facts, node);
        self.evictions.reload_evictions(&self.cluster, node);
        retention::record_start(&mut self.cluster, &mut self.referee.facts, node);
        self.checkers.absences.on_start(node);

        if let Some(process) = self.cluster.process_of(node) {
            self.cluster.links.process_started(process);
            self.cluster.links_changed();
            self.drain(process);
        }
    }

    /// Begins a graceful shutdown.
    pub(super) fn leave(&mut self, node: usize) {
        if let Some(process) = self.cluster.process_of(node) {
            self.cluster.schedule(self.cluster.now + LEAVE_TIMEOUT, SimEvent::Exit(process));
            self.call_engine(process, |engine, now| engine.leave(false, now));
        }
    }

    /// Ends a server's process at once, if it has one.
    pub(super) fn end_process(&mut self, node: usize, end: End) {
        let Some(running) = self.cluster.nodes[node].stop(end == End::Clean) else { return };
        let process = Process { node, start: running.start };
        let now = self.cluster.now;

        duplicates::record_duplicate_end(&mut self.cluster, node);
        let left_gracefully = running.engine.has_left() && running.fenced.is_none();
        self.cluster.timeline.on_process_end(node, left_gracefully, end, now);
        self.cluster.counts.crashes += 1;
        self.cluster.counts.add_drops(running.engine.stats());
        self.cluster.calm.interrupt(now);

        self.cluster.trace.add(now, node, "ends", &[]);
        self.cluster.trace.log(now, node, || format!("ENDS {end:?}"));
        self.cluster.trace.observe(now, || Observed::Ends { node, how: end });

        // An unanswered write may or may not have reached the disk.
        for id in running.edits.into_values() {
            self.cluster.trace.observe(now, || Observed::Answered { write: id, answer: Answer::Unknown });
            self.referee.facts.ledger.settle(id, Outcome::Unknown);
        }
        self.cluster.nodes[node].disk.crash(end == End::Power);
        self.backlogs.process_ended(&mut self.cluster, node);
        if let Some(trimmed) = &mut self.referee.facts.trimmed {
            trimmed.awaited.on_process_end(node, self.cluster.nodes[node].disk.durable(), now);
            self.checkers.absences.on_process_end(&self.referee.facts, node, now);
        }

        self.cluster.links.process_died(node, end != End::Power);
        let mut plan = Plan::new();
        self.cluster.streams.process_died(&mut self.cluster.links, process, now, &mut plan);
        self.circuits.process_died(process);
        self.cluster.schedule_plan(plan);
    }

    /// Handles a process that exits by itself, after a leave or a storage failure.
    pub(super) fn on_exit(&mut self, process: Process) {
        if !self.cluster.runs(process) {
            return;
        }

        let node = &self.cluster.nodes[process.node];
        let Some(running) = &node.running else { return };
        let is_clean = running.engine.has_left() && !running.engine.is_storage_failed() && node.disk.is_idle();
        self.restart(process.node, if is_clean { End::Clean } else { End::Killed });
    }

    /// Ends a server's process, and schedules the next start unless a fault holds the server down.
    pub(super) fn restart(&mut self, node: usize, end: End) {
        self.cluster.hold_down(node);
        self.end_process(node, end);
        self.cluster.release(node, RESTART_AFTER);
    }

    /// Records that a process is fenced, and checks that a duplicate justifies it.
    pub(super) fn on_fenced(&mut self, node: usize) {
        let now = self.cluster.now;
        let duplicate = self.cluster.nodes[node].duplicate;
        let duplicate_ended = self.cluster.nodes[node].duplicate_ended;
        let Some(running) = &mut self.cluster.nodes[node].running else { return };
        running.fenced = Some(now);

        let had_duplicate = duplicate_ended.is_some_and(|ended| ended >= running.since);
        let has_duplicate = duplicate.is_some_and(|duplicate| self.cluster.nodes[duplicate].running.is_some());
        if !has_duplicate && !had_duplicate {
            checker::fenced::report_lone(&mut self.referee.at(now), node);
        }

        match duplicate {
            Some(duplicate) if self.cluster.is_fenced(duplicate) => {
                checker::fenced::report_both_fenced(&mut self.referee.at(now), node, duplicate);
            }
            Some(_) => {}
            // The fencing took effect after the copy was deleted.
            None => self.restart(node, End::Killed),
        }
    }
}
