//! Injects faults and manages the process lifecycle.

use std::time::Duration;

use knot_engine::documents::Document;

use super::queue::SimEvent;
use super::{World, detection, disks, duplicates, observe};
use crate::checker;
use crate::models::ledger::Outcome;
use crate::models::network::{Plan, Process};
use crate::observation::watch::{Answer, End, Observed};
use crate::scenario::{FaultKind, RESTART_AFTER};

const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

impl<D: Document> World<D> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "each half of the kinds has its own match")]
    pub(super) fn on_fault_begins(&mut self, index: usize) {
        if self.cluster.is_past_healing() {
            return;
        }
        let fault = self.cluster.scenario.faults[index].clone();
        self.cluster.trace.add(self.cluster.now, 0, "fault", &(index as u64).to_le_bytes());
        self.cluster.trace.log(self.cluster.now, 0, || format!("FAULT {fault:?}"));
        self.cluster.trace.observe(self.cluster.now, || Observed::FaultBegins(index));
        self.cluster.counts.faults += 1;
        self.cluster.calm.fault_begins(index, &fault, self.cluster.scenario.hasty, self.cluster.now);
        self.cluster.timeline.on_fault(&fault.kind, self.cluster.now);
        match &fault.kind {
            FaultKind::Crash { node, power, .. } => {
                self.cluster.hold_down(*node);
                self.end_process(*node, if *power { End::Power } else { End::Killed });
            }
            FaultKind::CrashAtStorage { node, operation, power } => {
                self.cluster.nodes[*node].fuse = Some((*operation, *power));
            }
            FaultKind::Stop { node, .. } => {
                self.cluster.hold_down(*node);
                self.leave(*node);
            }
            FaultKind::Restore { node, .. } => self.cluster.nodes[*node].disk.back_up(),
            FaultKind::DiskLost { node } => self.lose_disk(*node),
            FaultKind::Clone { node, to } => self.begin_clone(*node, *to),
            FaultKind::Evict { node, by } => {
                if let Some(process) = self.evictions.evict(&mut self.cluster, &mut self.referee, *node, *by) {
                    self.drain(process);
                }
            }
            FaultKind::FsyncFails { node, .. } => self.cluster.nodes[*node].disk.fails_next = true,
            FaultKind::Reset { node } => {
                let mut plan = Plan::new();
                self.cluster.streams.reset_all(*node, self.cluster.now, &mut plan);
                self.cluster.insert_plan(plan);
            }
            FaultKind::HalfOpen { node } => {
                let mut plan = Plan::new();
                self.cluster.streams.forget_all(*node, self.cluster.now, &mut plan);
                self.cluster.insert_plan(plan);
            }
            FaultKind::Pause { node } => {
                self.cluster.nodes[*node].paused += 1;
                self.cluster.trace.observe(self.cluster.now, || Observed::Pauses { node: *node, on: true });
            }
            FaultKind::SlowCpu { node, event_us } => {
                self.cluster.nodes[*node].slow.push(Duration::from_micros(*event_us))
            }
            FaultKind::Clock { node, offset_s } => self.cluster.nodes[*node].set_clock(*offset_s, self.cluster.now),
            FaultKind::ReadFails { node } | FaultKind::DiskFull { node } | FaultKind::SlowDisk { node, .. } => {
                self.set_disk_fault(*node, (index, true));
            }
            FaultKind::BitRot { .. } | FaultKind::MisdirectedWrite { .. } => {
                panic!("level 1 does not support {}: its disks are key-value maps", fault.kind.name());
            }
            kind => {
                self.cluster.links.set(kind, true);
                self.cluster.links_changed();
            }
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "each half of the kinds has its own match")]
    pub(super) fn on_fault_ends(&mut self, index: usize) {
        if self.cluster.is_past_healing() {
            return;
        }
        let fault = self.cluster.scenario.faults[index].clone();
        self.cluster.trace.log(self.cluster.now, 0, || format!("END {fault:?}"));
        self.cluster.trace.observe(self.cluster.now, || Observed::FaultEnds(index));
        self.cluster.calm.fault_ends(index, &fault, self.cluster.now);
        self.cluster.timeline.on_fault(&fault.kind, self.cluster.now);
        match &fault.kind {
            FaultKind::Crash { node, moves, .. } | FaultKind::Stop { node, moves } => {
                if *moves && self.cluster.nodes[*node].running.is_none() {
                    self.cluster.nodes[*node].moves += 1;
                    self.cluster.nodes[*node].moved_at = self.cluster.now;
                }
                self.cluster.release(*node, Duration::ZERO);
            }
            FaultKind::CrashAtStorage { node, .. } => {
                let blown = &mut self.cluster.nodes[*node].blown;
                if *blown > 0 {
                    *blown -= 1;
                    self.cluster.release(*node, Duration::ZERO);
                } else {
                    self.cluster.nodes[*node].fuse = None;
                }
            }
            FaultKind::Restore { node, down_ms } => self.restore(*node, Duration::from_millis(*down_ms)),
            FaultKind::DiskLost { node } => self.cluster.release(*node, Duration::ZERO),
            FaultKind::Clone { node, to } => self.end_clone(*node, *to),
            FaultKind::Evict { node, .. } => {
                self.evictions.readmit(&self.cluster, *node);
                self.retry_readmissions();
            }
            FaultKind::FsyncFails { node, power } => {
                self.cluster.nodes[*node].disk.fails_next = false;
                if *power {
                    self.cluster.hold_down(*node);
                    self.end_process(*node, End::Power);
                    self.cluster.release(*node, RESTART_AFTER);
                }
            }
            FaultKind::Pause { node } => {
                let paused = &mut self.cluster.nodes[*node].paused;
                *paused = paused.saturating_sub(1);
                if *paused == 0 {
                    self.cluster.trace.observe(self.cluster.now, || Observed::Pauses { node: *node, on: false });
                }
                self.backlogs.resume(&mut self.cluster, *node);
            }
            FaultKind::SlowCpu { node, event_us } => {
                let slow = &mut self.cluster.nodes[*node].slow;
                if let Some(at) = slow.iter().position(|takes| *takes == Duration::from_micros(*event_us)) {
                    slow.remove(at);
                }
                self.backlogs.resume(&mut self.cluster, *node);
            }
            FaultKind::Clock { node, offset_s } => self.cluster.nodes[*node].set_clock(-offset_s, self.cluster.now),
            FaultKind::ReadFails { node } | FaultKind::DiskFull { node } | FaultKind::SlowDisk { node, .. } => {
                self.set_disk_fault(*node, (index, false));
            }
            FaultKind::Reset { .. } | FaultKind::HalfOpen { .. } => {}
            kind => {
                self.cluster.links.set(kind, false);
                self.cluster.links_changed();
            }
        }
    }

    fn set_disk_fault(&mut self, node: usize, change: (usize, bool)) {
        let condition = self.disk_faults.change(change, &self.cluster.scenario.faults, node);
        let disk = &mut self.cluster.nodes[node].disk;
        (disk.full, disk.reads_fail, disk.slow) = (condition.full, condition.reads_fail, condition.slow);
    }

    pub(super) fn heal_core(&mut self) {
        let core = self.cluster.scenario.core.clone();
        self.cluster.trace.log(self.cluster.now, 0, || format!("HEALS {core:?}"));
        self.cluster.links.heal(&core);
        for &node in &core {
            let healed = &mut self.cluster.nodes[node];
            (healed.paused, healed.fuse, healed.blown) = (0, None, 0);
            healed.slow.clear();
            healed.disk.mend();
            self.backlogs.resume(&mut self.cluster, node);
            if self.cluster.nodes[node].held_down > 0 {
                self.cluster.nodes[node].held_down = 1;
                self.cluster.release(node, Duration::ZERO);
            }
        }
        // Servers outside the core may stay partly reachable.
        self.cluster.calm.end(self.cluster.now);
        self.referee.facts.outside = (0..self.cluster.nodes.len()).filter(|node| !core.contains(node)).collect();
        self.cluster.links_changed();
    }

    fn leave(&mut self, node: usize) {
        if let Some(process) = self.cluster.process_of(node) {
            self.cluster.insert(self.cluster.now + LEAVE_TIMEOUT, SimEvent::Exit(process));
            self.call_engine(process, |engine, now| engine.leave(false, now));
        }
    }

    fn restore(&mut self, node: usize, down: Duration) {
        self.cluster.hold_down(node);
        self.end_process(node, End::Power);
        let before = self.referee.facts.tap.nodes[node].durable.clone();
        if self.cluster.nodes[node].disk.restore() {
            disks::disk_changed(&mut self.cluster, &mut self.referee, node, &before);
        }
        self.cluster.release(node, down);
    }

    fn lose_disk(&mut self, node: usize) {
        self.cluster.hold_down(node);
        self.end_process(node, End::Power);
        let before = self.referee.facts.tap.nodes[node].durable.clone();
        self.cluster.nodes[node].replace();
        let id = self.cluster.nodes[node].key.node_id();
        let facts = &mut self.referee.facts;
        facts.machines.replace(&mut facts.tap, node, id);
        disks::disk_changed(&mut self.cluster, &mut self.referee, node, &before);
    }

    /// Counts a storage operation; true if the process crashes at it.
    pub(super) fn crashes_at_storage(&mut self, node: usize) -> bool {
        let Some(power) = self.cluster.nodes[node].count_storage_operation() else {
            return false;
        };
        self.cluster.nodes[node].blown += 1;
        self.cluster.hold_down(node);
        self.end_process(node, if power { End::Power } else { End::Killed });
        true
    }

    pub(super) fn end_process(&mut self, node: usize, end: End) {
        let Some(running) = self.cluster.nodes[node].stop(end == End::Clean) else {
            return;
        };
        duplicates::note_duplicate_end(&mut self.cluster, node);
        self.cluster.timeline.ends(node, running.engine.has_left() && running.fenced.is_none(), end, self.cluster.now);
        self.cluster.counts.crashes += 1;
        self.cluster.counts.add_drops(running.engine.stats());
        self.cluster.calm.interrupt(self.cluster.now);
        self.cluster.trace.add(self.cluster.now, node, "ends", &[]);
        self.cluster.trace.log(self.cluster.now, node, || format!("ENDS {end:?}"));
        self.cluster.trace.observe(self.cluster.now, || Observed::Ends { node, how: end });
        let process = Process { node, start: running.start };
        for id in running.edits.into_values() {
            self.cluster.trace.observe(self.cluster.now, || Observed::Answered { write: id, answer: Answer::Unknown });
            self.referee.facts.ledger.settle(id, Outcome::Unknown);
        }
        self.cluster.nodes[node].disk.crash(end == End::Power);
        self.backlogs.process_ended(&mut self.cluster, node);
        self.cluster.links.process_died(node, end != End::Power);
        let mut plan = Plan::new();
        self.cluster.streams.process_died(&mut self.cluster.links, process, self.cluster.now, &mut plan);
        self.circuits.process_died(process);
        self.cluster.insert_plan(plan);
    }

    /// The process exits by itself and is restarted.
    pub(super) fn on_exit(&mut self, process: Process) {
        if !self.cluster.runs(process) {
            return;
        }
        let running = self.cluster.nodes[process.node].running.as_ref();
        let left = running.is_some_and(|running| running.engine.has_left());
        let failed = running.is_some_and(|running| running.engine.is_storage_failed());
        let clean = left && !failed && self.cluster.nodes[process.node].disk.is_idle();
        self.cluster.hold_down(process.node);
        self.end_process(process.node, if clean { End::Clean } else { End::Killed });
        self.cluster.release(process.node, RESTART_AFTER);
    }

    pub(super) fn start(&mut self, node: usize) {
        if self.cluster.nodes[node].running.is_some() || self.cluster.nodes[node].held_down > 0 {
            return;
        }
        let now = self.cluster.now;
        let count = self.cluster.nodes.len();
        detection::check_undetected_crash(&self.cluster, &mut self.referee.at(self.cluster.now), node);
        self.cluster.timeline.on_change(now);
        self.cluster.calm.interrupt(now);
        self.cluster.trace.add(now, node, "starts", &[]);
        self.cluster.trace.log(now, node, || "STARTS".to_owned());
        self.upgrades.upgrade(&mut self.cluster, &mut self.hostile, node);
        let seeds = if self.cluster.is_introduced { 0 } else { count };
        let visible = self.cluster.nodes[node].start(seeds, self.cluster.planted, now);
        let durable = self.cluster.nodes[node].disk.durable();
        self.referee.facts.tap.on_disk_read(node, &visible, durable);
        observe::observe_start(&mut self.cluster, &self.referee.facts, node);
        self.evictions.note_evictions(&self.cluster, node);
        if let Some(process) = self.cluster.process_of(node) {
            self.cluster.links.process_started(process);
            self.cluster.links_changed();
            self.drain(process);
        }
    }

    /// Restarts `to` on a copy of `node`'s folder.
    fn begin_clone(&mut self, node: usize, to: usize) {
        self.cluster.hold_down(to);
        self.end_process(to, End::Power);
        let (folder, key) = (self.cluster.nodes[node].disk.copy(), self.cluster.nodes[node].key.clone());
        let facts = &mut self.referee.facts;
        facts.machines.set_copy(&mut facts.tap, to, Some(key.node_id()));
        self.cluster.nodes[to].wear(folder, key);
        disks::rescan_disk(&mut self.cluster, &mut self.referee, to);
        (self.cluster.nodes[node].duplicate, self.cluster.nodes[to].duplicate) = (Some(to), Some(node));
        self.cluster.release(to, RESTART_AFTER);
    }

    /// Deletes the copy and restarts the original if it was fenced.
    fn end_clone(&mut self, node: usize, to: usize) {
        self.cluster.hold_down(to);
        self.end_process(to, End::Power);
        (self.cluster.nodes[node].duplicate, self.cluster.nodes[to].duplicate) = (None, None);
        let before = self.referee.facts.tap.nodes[to].durable.clone();
        let facts = &mut self.referee.facts;
        facts.machines.set_copy(&mut facts.tap, to, None);
        self.cluster.nodes[to].take_off();
        disks::disk_changed(&mut self.cluster, &mut self.referee, to, &before);
        self.cluster.release(to, RESTART_AFTER);
        if self.cluster.is_fenced(node) {
            self.restart(node);
        }
    }

    fn restart(&mut self, node: usize) {
        self.cluster.hold_down(node);
        self.end_process(node, End::Killed);
        self.cluster.release(node, RESTART_AFTER);
    }

    pub(super) fn on_fenced(&mut self, node: usize) {
        let now = self.cluster.now;
        let duplicate = self.cluster.nodes[node].duplicate;
        let duplicate_ended = self.cluster.nodes[node].duplicate_ended;
        let Some(running) = &mut self.cluster.nodes[node].running else { return };
        running.fenced = Some(now);
        let had_duplicate = duplicate_ended.is_some_and(|ended| ended >= running.since);
        let runs = |duplicate: &usize| self.cluster.nodes[*duplicate].running.is_some();
        if duplicate.filter(runs).is_none() && !had_duplicate {
            checker::fenced::report_lone(&mut self.referee.at(self.cluster.now), node);
        }
        match duplicate {
            Some(duplicate) if self.cluster.is_fenced(duplicate) => {
                checker::fenced::report_both_fenced(&mut self.referee.at(self.cluster.now), [node, duplicate])
            }
            Some(_) => {}
            // The fencing took effect after the copy was deleted.
            None => self.restart(node),
        }
    }
}
