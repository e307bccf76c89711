//! Starts and ends the scenario's faults.
//!
//! Faults may overlap, so each one that stops a server *holds it down*, and *releases* it when it ends. The server
//! restarts after the last release.
//!
//! If the scenario names a *core* of servers, only their faults are cleared when the fault phase ends. The others keep
//! theirs for the rest of the run.

use std::time::Duration;

use knot_engine::documents::Document;

use super::{World, disks};
use crate::models::network::Plan;
use crate::models::node::PendingCrash;
use crate::observation::coverage;
use crate::observation::watch::{End, Observed};
use crate::scenario::{FaultKind, RESTART_AFTER};

impl<D: Document> World<D> {
    /// Begins the faults that wait for the marks which this server has just hit, before its next output.
    pub(super) fn on_marks(&mut self, node: usize) {
        for mark in self.marks.borrow_mut().drain(..) {
            coverage::on_mark(node, mark, self.cluster.now);
            self.triggers.handle_mark(node, mark, self.cluster.now);
        }
        while let Some(index) = self.triggers.poll_fired() {
            self.on_fault_begins(index);
        }
    }

    pub(super) fn on_fault_begins(&mut self, index: usize) {
        if self.cluster.is_past_healing() {
            return;
        }

        let fault = self.cluster.scenario.faults[index].clone();
        self.cluster.trace.add(self.cluster.now, 0, "fault", &(index as u64).to_le_bytes());
        self.cluster.trace.log(self.cluster.now, 0, || format!("FAULT {fault:?}"));
        self.cluster.trace.observe(self.cluster.now, || Observed::FaultBegins(index));
        coverage::on_fault(&fault.kind, true, self.cluster.now);

        self.cluster.counts.faults += 1;
        self.cluster.calm.fault_begins(index, &fault, self.cluster.scenario.hasty, self.cluster.now);
        self.cluster.timeline.on_fault(&fault.kind, self.cluster.now);
        self.apply_fault(index, &fault.kind);
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the network handles the remaining kinds")]
    fn apply_fault(&mut self, index: usize, kind: &FaultKind) {
        match kind {
            FaultKind::Crash { node, power, .. } => {
                self.cluster.hold_down(*node);
                self.end_process(*node, if *power { End::Power } else { End::Killed });
            }
            FaultKind::CrashAtStorage { node, operation, power } => {
                self.cluster.nodes[*node].pending_crash =
                    Some(PendingCrash { operations_left: *operation, is_power_cut: *power });
            }
            FaultKind::Stop { node, .. } => {
                self.cluster.hold_down(*node);
                self.leave(*node);
            }

            // The fault takes the backup now, and restores it when it ends.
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
                self.cluster.schedule_plan(plan);
            }
            FaultKind::HalfOpen { node } => {
                let mut plan = Plan::new();
                self.cluster.streams.forget_all(*node, self.cluster.now, &mut plan);
                self.cluster.schedule_plan(plan);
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
                self.set_disk_fault(*node, index, true);
            }
            FaultKind::BitRot { .. } | FaultKind::MisdirectedWrite { .. } => {
                panic!("level 1 does not support {}: its disks are key-value maps", kind.name());
            }

            _ => {
                self.cluster.links.set(kind, true);
                self.cluster.links_changed();
            }
        }
    }

    pub(super) fn on_fault_ends(&mut self, index: usize) {
        if self.cluster.is_past_healing() {
            return;
        }

        let fault = self.cluster.scenario.faults[index].clone();
        self.cluster.trace.log(self.cluster.now, 0, || format!("END {fault:?}"));
        self.cluster.trace.observe(self.cluster.now, || Observed::FaultEnds(index));
        coverage::on_fault(&fault.kind, false, self.cluster.now);

        self.cluster.calm.fault_ends(index, &fault, self.cluster.now);
        self.cluster.timeline.on_fault(&fault.kind, self.cluster.now);
        self.lift_fault(index, &fault.kind);
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the network handles the remaining kinds")]
    fn lift_fault(&mut self, index: usize, kind: &FaultKind) {
        match kind {
            FaultKind::Crash { node, moves, .. } | FaultKind::Stop { node, moves } => {
                if *moves && self.cluster.nodes[*node].running.is_none() {
                    self.cluster.nodes[*node].moves += 1;
                    self.cluster.nodes[*node].moved_at = self.cluster.now;
                }
                self.cluster.release(*node, Duration::ZERO);
            }
            FaultKind::CrashAtStorage { node, .. } => {
                // The server is held down only if the crash has happened.
                let storage_crashes = &mut self.cluster.nodes[*node].storage_crashes;
                if *storage_crashes > 0 {
                    *storage_crashes -= 1;
                    self.cluster.release(*node, Duration::ZERO);
                } else {
                    self.cluster.nodes[*node].pending_crash = None;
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
                    self.restart(*node, End::Power);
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
                self.set_disk_fault(*node, index, false);
            }

            FaultKind::Reset { .. } | FaultKind::HalfOpen { .. } => {}
            _ => {
                self.cluster.links.set(kind, false);
                self.cluster.links_changed();
            }
        }
    }

    /// Starts or ends a disk fault, and gives the disk the combined effect of its active faults.
    fn set_disk_fault(&mut self, node: usize, index: usize, on: bool) {
        let condition = self.disk_faults.set_active(index, on, &self.cluster.scenario.faults, node);
        let disk = &mut self.cluster.nodes[node].disk;
        disk.full = condition.full;
        disk.reads_fail = condition.reads_fail;
        disk.slow = condition.slow;
    }

    /// Clears all faults of the servers in the scenario's core. The other servers keep theirs.
    pub(super) fn heal_core(&mut self) {
        let core = self.cluster.scenario.core.clone();
        self.cluster.trace.log(self.cluster.now, 0, || format!("HEALS {core:?}"));
        self.cluster.links.heal(&core);

        for &node in &core {
            let healed = &mut self.cluster.nodes[node];
            healed.paused = 0;
            healed.pending_crash = None;
            healed.storage_crashes = 0;
            healed.slow.clear();
            healed.disk.clear_faults();
            self.backlogs.resume(&mut self.cluster, node);
            if self.cluster.nodes[node].held_down > 0 {
                // One release stands for all the faults that hold it down.
                self.cluster.nodes[node].held_down = 1;
                self.cluster.release(node, Duration::ZERO);
            }
        }

        // Servers outside the core may stay partly reachable.
        self.cluster.calm.end(self.cluster.now);
        self.referee.facts.unhealed = (0..self.cluster.nodes.len()).filter(|node| !core.contains(node)).collect();
        self.cluster.links_changed();
    }

    /// Cuts a server's power, restores its backup, and restarts it after `down`.
    fn restore(&mut self, node: usize, down: Duration) {
        self.cluster.hold_down(node);
        self.end_process(node, End::Power);

        let before = self.referee.facts.tap.nodes[node].durable.clone();
        if self.cluster.nodes[node].disk.restore() {
            disks::disk_changed(&mut self.cluster, &mut self.referee, node, &before);
        }
        self.cluster.release(node, down);
    }

    /// Replaces a server by a new one with an empty disk. It starts when the fault ends.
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
        let Some(crash) = self.cluster.nodes[node].count_storage_operation() else {
            return false;
        };
        self.cluster.nodes[node].storage_crashes += 1;
        self.cluster.hold_down(node);
        self.end_process(node, if crash.is_power_cut { End::Power } else { End::Killed });
        true
    }

    /// Restarts `to` on a copy of `node`'s folder.
    fn begin_clone(&mut self, node: usize, to: usize) {
        self.cluster.hold_down(to);
        self.end_process(to, End::Power);

        let folder = self.cluster.nodes[node].disk.copy();
        let key = self.cluster.nodes[node].key.clone();
        let facts = &mut self.referee.facts;
        facts.machines.set_copy(&mut facts.tap, to, Some(key.node_id()));
        self.cluster.nodes[to].install_copy(folder, key);
        disks::rescan_disk(&mut self.cluster, &mut self.referee, to);

        self.cluster.nodes[node].duplicate = Some(to);
        self.cluster.nodes[to].duplicate = Some(node);
        self.cluster.release(to, RESTART_AFTER);
    }

    /// Deletes the copy and restarts the original if it was fenced.
    fn end_clone(&mut self, node: usize, to: usize) {
        self.cluster.hold_down(to);
        self.end_process(to, End::Power);
        self.cluster.nodes[node].duplicate = None;
        self.cluster.nodes[to].duplicate = None;

        let before = self.referee.facts.tap.nodes[to].durable.clone();
        let facts = &mut self.referee.facts;
        facts.machines.set_copy(&mut facts.tap, to, None);
        self.cluster.nodes[to].discard_copy();
        disks::disk_changed(&mut self.cluster, &mut self.referee, to, &before);

        self.cluster.release(to, RESTART_AFTER);
        if self.cluster.is_fenced(node) {
            self.restart(node, End::Killed);
        }
    }
}
