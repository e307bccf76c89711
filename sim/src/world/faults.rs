//! Injects faults and manages the process lifecycle.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::Instant;
use knot_engine::documents::Document;

use super::{SimEvent, World};
use crate::checker::LOSS_ENVELOPE;
use crate::ledger::Outcome;
use crate::network::{Delivery, Plan, Process};
use crate::scenario::{Fault, FaultKind, RESTART_AFTER};
use crate::tap::ChangeNo;
use crate::watch::{Answer, End, Observed};

const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The socket buffer of a paused process.
const SOCKET_DATAGRAMS_MAX: usize = 256;

impl<D: Document> World<D> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "each half of the kinds has its own match")]
    pub(super) fn on_fault_begins(&mut self, index: usize) {
        if self.is_past_healing() {
            return;
        }
        let fault = self.scenario.faults[index].clone();
        self.trace.add(self.now, 0, "fault", &(index as u64).to_le_bytes());
        self.trace.log(self.now, 0, || format!("FAULT {fault:?}"));
        self.trace.observe(self.now, || Observed::FaultBegins(index));
        self.counts.faults += 1;
        self.pairs.fault_begins(index, fault.for_ms.is_some(), self.now);
        self.propagation.on_fault(&fault.kind, self.now);
        if disturbs(&fault) && !self.tolerates(index, &fault) {
            self.disturbances += 1;
        }
        match &fault.kind {
            FaultKind::Crash { node, power, .. } => {
                self.hold_down(*node);
                self.end_process(*node, if *power { End::Power } else { End::Killed });
            }
            FaultKind::CrashAtStorage { node, operation, power } => {
                self.nodes[*node].fuse = Some((*operation, *power));
            }
            FaultKind::Stop { node, .. } => {
                self.hold_down(*node);
                self.leave(*node);
            }
            FaultKind::Restore { node, .. } => self.nodes[*node].disk.back_up(),
            FaultKind::DiskLost { node } => self.lose_disk(*node),
            FaultKind::Clone { node, to } => self.begin_clone(*node, *to),
            FaultKind::Evict { node, by } => self.evict(*node, *by),
            FaultKind::FsyncFails { node, .. } => self.nodes[*node].disk.fails_next = true,
            FaultKind::Reset { node } => {
                let mut plan = Plan::new();
                self.streams.reset_all(*node, self.now, &mut plan);
                self.insert_plan(plan);
            }
            FaultKind::HalfOpen { node } => {
                let mut plan = Plan::new();
                self.streams.forget_all(*node, self.now, &mut plan);
                self.insert_plan(plan);
            }
            FaultKind::Pause { node } => {
                self.nodes[*node].paused += 1;
                self.trace.observe(self.now, || Observed::Pauses { node: *node, on: true });
            }
            FaultKind::SlowCpu { node, event_us } => self.nodes[*node].slow.push(Duration::from_micros(*event_us)),
            FaultKind::Clock { node, offset_s } => self.nodes[*node].set_clock(*offset_s, self.now),
            FaultKind::ReadFails { node } | FaultKind::DiskFull { node } | FaultKind::SlowDisk { node, .. } => {
                self.set_disk_fault(*node, (index, true));
            }
            FaultKind::BitRot { .. } | FaultKind::MisdirectedWrite { .. } => {
                panic!("level 1 does not support {}: its disks are key-value maps", fault.kind.name());
            }
            kind => {
                self.links.set(kind, true);
                self.links_changed();
            }
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "each half of the kinds has its own match")]
    pub(super) fn on_fault_ends(&mut self, index: usize) {
        if self.is_past_healing() {
            return;
        }
        let fault = self.scenario.faults[index].clone();
        self.trace.log(self.now, 0, || format!("END {fault:?}"));
        self.trace.observe(self.now, || Observed::FaultEnds(index));
        self.pairs.fault_ends(index, self.now);
        self.propagation.on_fault(&fault.kind, self.now);
        match &fault.kind {
            FaultKind::Crash { node, moves, .. } | FaultKind::Stop { node, moves } => {
                if *moves && self.nodes[*node].running.is_none() {
                    self.nodes[*node].moves += 1;
                    self.nodes[*node].moved_at = self.now;
                }
                self.release(*node, Duration::ZERO);
            }
            FaultKind::CrashAtStorage { node, .. } => {
                let blown = &mut self.nodes[*node].blown;
                if *blown > 0 {
                    *blown -= 1;
                    self.release(*node, Duration::ZERO);
                } else {
                    self.nodes[*node].fuse = None;
                }
            }
            FaultKind::Restore { node, down_ms } => self.restore(*node, Duration::from_millis(*down_ms)),
            FaultKind::DiskLost { node } => self.release(*node, Duration::ZERO),
            FaultKind::Clone { node, to } => self.end_clone(*node, *to),
            FaultKind::Evict { node, .. } => self.readmit(*node),
            FaultKind::FsyncFails { node, power } => {
                self.nodes[*node].disk.fails_next = false;
                if *power {
                    self.hold_down(*node);
                    self.end_process(*node, End::Power);
                    self.release(*node, RESTART_AFTER);
                }
            }
            FaultKind::Pause { node } => {
                let paused = &mut self.nodes[*node].paused;
                *paused = paused.saturating_sub(1);
                if *paused == 0 {
                    self.trace.observe(self.now, || Observed::Pauses { node: *node, on: false });
                }
                self.resume(*node);
            }
            FaultKind::SlowCpu { node, event_us } => {
                let slow = &mut self.nodes[*node].slow;
                if let Some(at) = slow.iter().position(|takes| *takes == Duration::from_micros(*event_us)) {
                    slow.remove(at);
                }
                self.resume(*node);
            }
            FaultKind::Clock { node, offset_s } => self.nodes[*node].set_clock(-offset_s, self.now),
            FaultKind::ReadFails { node } | FaultKind::DiskFull { node } | FaultKind::SlowDisk { node, .. } => {
                self.set_disk_fault(*node, (index, false));
            }
            FaultKind::Reset { .. } | FaultKind::HalfOpen { .. } => {}
            kind => {
                self.links.set(kind, false);
                self.links_changed();
            }
        }
        if disturbs(&fault) && !self.pauses.ends(index, self.now) {
            self.disturbances = self.disturbances.saturating_sub(1);
            self.calm_since = self.now;
        }
    }

    fn set_disk_fault(&mut self, node: usize, change: (usize, bool)) {
        let condition = self.disk_faults.change(change, &self.scenario.faults, node);
        let disk = &mut self.nodes[node].disk;
        (disk.full, disk.reads_fail, disk.slow) = (condition.full, condition.reads_fail, condition.slow);
    }

    fn links_changed(&mut self) {
        let mut plan = Plan::new();
        self.streams.on_links_changed(&self.links, self.now, &mut plan);
        self.insert_plan(plan);
    }

    /// Once the core is healed, the remaining faults are frozen.
    fn is_past_healing(&self) -> bool {
        !self.scenario.core.is_empty() && self.now >= self.scenario.quiet_at()
    }

    pub(super) fn heal_core(&mut self) {
        let core = self.scenario.core.clone();
        self.trace.log(self.now, 0, || format!("HEALS {core:?}"));
        self.links.heal(&core);
        for &node in &core {
            let healed = &mut self.nodes[node];
            (healed.paused, healed.fuse, healed.blown) = (0, None, 0);
            healed.slow.clear();
            healed.disk.mend();
            self.resume(node);
            if self.nodes[node].held_down > 0 {
                self.nodes[node].held_down = 1;
                self.release(node, Duration::ZERO);
            }
        }
        // Servers outside the core may stay partly reachable.
        self.disturbances += 1;
        self.calm_since = self.now;
        self.checkers.outside = (0..self.nodes.len()).filter(|node| !core.contains(node)).collect();
        self.links_changed();
    }

    pub(super) fn hold_down(&mut self, node: usize) {
        self.nodes[node].held_down += 1;
    }

    /// Restarts the server once no fault keeps it down.
    pub(super) fn release(&mut self, node: usize, wait: Duration) {
        let held = &mut self.nodes[node].held_down;
        *held = held.saturating_sub(1);
        if *held == 0 {
            self.insert(self.now + wait, SimEvent::Start(node));
        }
    }

    fn leave(&mut self, node: usize) {
        if let Some(process) = self.process_of(node) {
            self.insert(self.now + LEAVE_TIMEOUT, SimEvent::Exit(process));
            self.call_engine(process, |engine, now| engine.leave(false, now));
        }
    }

    fn restore(&mut self, node: usize, down: Duration) {
        self.hold_down(node);
        self.end_process(node, End::Power);
        let before = self.checkers.tap.nodes[node].durable.clone();
        if self.nodes[node].disk.restore() {
            self.disk_changed(node, &before);
        }
        self.release(node, down);
    }

    fn lose_disk(&mut self, node: usize) {
        self.hold_down(node);
        self.end_process(node, End::Power);
        let before = self.checkers.tap.nodes[node].durable.clone();
        self.nodes[node].replace();
        let id = self.nodes[node].key.node_id();
        self.checkers.replace(node, id);
        self.disk_changed(node, &before);
    }

    /// Accounts for writes that only the previous disk held.
    pub(super) fn disk_changed(&mut self, node: usize, before: &BTreeSet<ChangeNo>) {
        self.rescan_disk(node);
        let kept = &self.checkers.tap.nodes[node].durable;
        let lost: Vec<_> = before.difference(kept).copied().collect();
        let others: Vec<usize> = (0..self.nodes.len()).filter(|&other| other != node).collect();
        self.checkers.lose_disk(lost, &others);
    }

    /// Resets the tap from the current disk.
    pub(super) fn rescan_disk(&mut self, node: usize) {
        self.nodes[node].restored = self.now;
        self.checkers.tap.nodes[node].durable.clear();
        if let Some(trimmed) = &mut self.checkers.trimmed {
            trimmed.purged.remove(&node);
        }
        let image = self.nodes[node].disk.durable();
        self.checkers.tap.on_disk_read(node, image, image);
    }

    /// Counts a storage operation; true if the process crashes at it.
    pub(super) fn crashes_at_storage(&mut self, node: usize) -> bool {
        let Some(power) = self.nodes[node].count_storage_operation() else {
            return false;
        };
        self.nodes[node].blown += 1;
        self.hold_down(node);
        self.end_process(node, if power { End::Power } else { End::Killed });
        true
    }

    pub(super) fn end_process(&mut self, node: usize, end: End) {
        let Some(running) = self.nodes[node].stop(end == End::Clean) else {
            return;
        };
        self.note_duplicate_end(node);
        self.propagation.ends(node, running.engine.has_left() && running.fenced.is_none(), end, self.now);
        self.counts.crashes += 1;
        self.counts.add_drops(running.engine.stats());
        self.calm_since = self.now;
        self.trace.add(self.now, node, "ends", &[]);
        self.trace.log(self.now, node, || format!("ENDS {end:?}"));
        self.trace.observe(self.now, || Observed::Ends { node, how: end });
        let process = Process { node, start: running.start };
        for id in running.edits.into_values() {
            self.trace.observe(self.now, || Observed::Answered { write: id, answer: Answer::Unknown });
            self.checkers.ledger.settle(id, Outcome::Unknown);
        }
        self.nodes[node].disk.crash(end == End::Power);
        // Pending connection attempts must still fail.
        let attempts = std::mem::take(&mut self.backlogs[node]).into_iter();
        for attempt in attempts.filter(|what| matches!(what, SimEvent::Network(Delivery::Connect(_)))) {
            self.insert(self.now, attempt);
        }
        self.links.process_died(node, end != End::Power);
        let mut plan = Plan::new();
        self.streams.process_died(&mut self.links, process, self.now, &mut plan);
        self.circuits.process_died(process);
        self.insert_plan(plan);
    }

    /// The process exits by itself and is restarted.
    pub(super) fn on_exit(&mut self, process: Process) {
        if !self.runs(process) {
            return;
        }
        let running = self.nodes[process.node].running.as_ref();
        let left = running.is_some_and(|running| running.engine.has_left());
        let failed = running.is_some_and(|running| running.engine.is_storage_failed());
        let clean = left && !failed && self.nodes[process.node].disk.is_idle();
        self.hold_down(process.node);
        self.end_process(process.node, if clean { End::Clean } else { End::Killed });
        self.release(process.node, RESTART_AFTER);
    }

    pub(super) fn start(&mut self, node: usize) {
        if self.nodes[node].running.is_some() || self.nodes[node].held_down > 0 {
            return;
        }
        let now = self.now;
        let count = self.nodes.len();
        self.check_undetected_crash(node);
        self.propagation.on_change(now);
        self.calm_since = now;
        self.trace.add(now, node, "starts", &[]);
        self.trace.log(now, node, || "STARTS".to_owned());
        self.upgrade(node);
        let visible = self.nodes[node].start(count, self.planted, now);
        let durable = self.nodes[node].disk.durable();
        self.checkers.tap.on_disk_read(node, &visible, durable);
        self.observe_start(node);
        self.note_evictions(node);
        if let Some(process) = self.process_of(node) {
            self.links.process_started(process);
            self.links_changed();
            self.drain(process);
        }
    }

    /// The server that processes an event.
    pub(super) fn node_of(&self, what: &SimEvent<D>) -> Option<usize> {
        match what {
            SimEvent::Network(delivery) => match delivery {
                Delivery::Datagram { to, .. } => Some(*to),
                Delivery::Session { to, .. } => Some(to.node),
                Delivery::Opened { stream, side, .. }
                | Delivery::Arrive { stream, side, .. }
                | Delivery::Departed { stream, side, .. }
                | Delivery::Break { stream, side, .. } => self.streams.node_of(*stream, *side),
                Delivery::Connect(attempt) => Some(attempt.to),
                Delivery::Retry { .. } | Delivery::GiveUp { .. } => None,
            },
            SimEvent::Wake(process, _)
            | SimEvent::Circuit(process, ..)
            | SimEvent::CommitDone(process)
            | SimEvent::Load(process, ..)
            | SimEvent::Verdict(process, _)
            | SimEvent::Exit(process) => Some(process.node),
            SimEvent::Operation(index) => Some(self.scenario.operations[*index].node),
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

    /// Whether the process is paused or busy. If not, charges it the CPU time of one event.
    pub(super) fn is_suspended(&mut self, node: usize) -> bool {
        let (now, waits) = (self.now, !self.backlogs[node].is_empty());
        let node = &mut self.nodes[node];
        let busy = !node.slow.is_empty() && (waits || now < node.busy_until);
        if node.paused == 0 && !busy {
            node.busy_until = now + node.slow.iter().sum();
        }
        node.paused > 0 || busy
    }

    pub(super) fn defer(&mut self, node: usize, what: SimEvent<D>) {
        let backlog = &mut self.backlogs[node];
        let is_datagram = |what: &SimEvent<D>| matches!(what, SimEvent::Network(Delivery::Datagram { .. }));
        let full =
            is_datagram(&what) && backlog.iter().filter(|what| is_datagram(what)).count() >= SOCKET_DATAGRAMS_MAX;
        if full {
            return;
        }
        backlog.push_back(what);
        if self.nodes[node].paused == 0 {
            self.schedule_turn(node, self.nodes[node].busy_until);
        }
    }

    /// At most one turn is scheduled.
    fn schedule_turn(&mut self, node: usize, at: Instant) {
        if !std::mem::replace(&mut self.nodes[node].has_turn, true) {
            self.insert(at, SimEvent::Turn(node));
        }
    }

    /// Processes the oldest event in the backlog.
    pub(super) fn on_turn(&mut self, node: usize) {
        self.nodes[node].has_turn = false;
        if self.nodes[node].paused > 0 {
            return;
        }
        let Some(what) = self.backlogs[node].pop_front() else {
            return;
        };
        let free = self.now + self.nodes[node].slow.iter().sum();
        self.nodes[node].busy_until = free;
        if !self.backlogs[node].is_empty() {
            self.schedule_turn(node, free);
        }
        self.perform_now(what);
    }

    /// Releases the backlog, one event at a time if the CPU is still slow.
    fn resume(&mut self, node: usize) {
        if self.nodes[node].paused > 0 || !self.nodes[node].slow.is_empty() {
            if self.nodes[node].paused == 0 && !self.backlogs[node].is_empty() {
                self.schedule_turn(node, self.now);
            }
            return;
        }
        for what in std::mem::take(&mut self.backlogs[node]) {
            self.insert(self.now, what);
        }
    }

    /// Includes tolerated pauses.
    pub(super) fn last_disturbance(&self) -> Instant {
        self.calm_since.max(self.pauses.last_ended())
    }

    pub(super) fn is_disturbed(&self) -> bool {
        self.disturbances > 0 || self.pauses.is_one()
    }
}

/// Whether the fault excuses false failure detection. A permanent crash excuses nothing about other servers.
fn disturbs(fault: &Fault) -> bool {
    match &fault.kind {
        FaultKind::Loss(packets) | FaultKind::Corrupt(packets) => packets.per_mille > LOSS_ENVELOPE,
        FaultKind::Duplicate(_)
        | FaultKind::Reorder(_)
        | FaultKind::Clock { .. }
        | FaultKind::DiskFull { .. }
        | FaultKind::SlowDisk { .. } => false,
        FaultKind::Partition { .. }
        | FaultKind::DatagramsBlocked { .. }
        | FaultKind::Gray { .. }
        | FaultKind::Lag { .. }
        | FaultKind::Throttle { .. }
        | FaultKind::Mtu { .. }
        | FaultKind::Reset { .. }
        | FaultKind::HalfOpen { .. }
        | FaultKind::StreamsStall { .. }
        | FaultKind::SlowReader { .. }
        | FaultKind::Crash { .. }
        | FaultKind::CrashAtStorage { .. }
        | FaultKind::Stop { .. }
        | FaultKind::Restore { .. }
        | FaultKind::DiskLost { .. }
        | FaultKind::Clone { .. }
        | FaultKind::Evict { .. }
        | FaultKind::Pause { .. }
        | FaultKind::SlowCpu { .. }
        | FaultKind::FsyncFails { .. }
        | FaultKind::ReadFails { .. }
        | FaultKind::BitRot { .. }
        | FaultKind::MisdirectedWrite { .. } => fault.for_ms.is_some(),
    }
}
