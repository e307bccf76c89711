//! Steps the simulation and applies the fault schedule.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use knot_engine::Instant;
use turmoil::Sim;

use super::host::Host;
use super::wires::Wires;
use crate::blackbox::{Command, Schedule};
use crate::observation::watch::{End, Observed, Observer};
use crate::primitives::shared::Shared;
use crate::scenario::{DiskFaults, FaultKind, RESTART_AFTER, Scenario};

pub(super) struct Stage<'a> {
    scenario: &'a Scenario,
    hosts: &'a [Host],
    wires: &'a Wires,
    schedule: Schedule,
    /// Holds per machine.
    held_down: Vec<u32>,
    /// Armed storage crashes by fault index: (node, power cut).
    fuses: BTreeMap<usize, (usize, bool)>,
    disk_faults: DiskFaults,
    pub(super) crashes: u64,
}

impl<'a> Stage<'a> {
    pub(super) fn new(scenario: &'a Scenario, hosts: &'a [Host], wires: &'a Wires, schedule: Schedule) -> Self {
        let held_down = vec![0; hosts.len()];
        let (fuses, disk_faults) = (BTreeMap::new(), DiskFaults::default());
        Self { scenario, hosts, wires, schedule, held_down, fuses, disk_faults, crashes: 0 }
    }

    /// Runs until the clients finish or `is_over`. Fails if turmoil times out.
    pub(super) fn play(
        &mut self,
        sim: &mut Sim<'_>,
        orders: &Shared<VecDeque<Command>>,
        is_over: impl Fn() -> bool,
    ) -> Result<(), String> {
        loop {
            while let Some(command) = self.schedule.poll_command(now(sim)) {
                self.execute(sim, command);
            }
            let ordered = std::mem::take(&mut *orders.get());
            ordered.into_iter().for_each(|command| self.execute(sim, command));
            self.watch_fuses(sim);
            for node in self.schedule.left_fenced() {
                if self.held_down[node] == 0 {
                    self.restart(sim, node, false);
                }
            }
            self.wires.get().advance(sim.elapsed());
            let stepped = sim.step();
            if is_over() {
                return Ok(());
            }
            match stepped {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => return Err(error.to_string()),
            }
        }
    }

    fn execute(&mut self, sim: &mut Sim<'_>, command: Command) {
        match command {
            Command::Fault { index, on } => self.on_fault(sim, index, on),
            Command::Crash { node, power } => self.crash(sim, node, power),
            Command::Halt(node) => self.crash(sim, node, true),
            Command::Stop(node) => {
                self.held_down[node] += 1;
                self.hosts[node].stop();
            }
            Command::Release(node) => self.release(sim, node),
            Command::BackUp(node) => self.hosts[node].disk.back_up(),
            Command::Restore(node) => self.hosts[node].disk.restore(),
            Command::ReplaceDisk(node) => self.hosts[node].replace(),
            Command::MountCopy { from, to } => self.hosts[to].mount_copy(&self.hosts[from]),
            Command::UnmountCopy(node) => self.hosts[node].unmount_copy(),
            Command::Heal => self.heal(sim),
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest are network faults")]
    fn on_fault(&mut self, sim: &mut Sim<'_>, index: usize, on: bool) {
        let event = if on { Observed::FaultBegins(index) } else { Observed::FaultEnds(index) };
        self.wires.get().recording.observe(now(sim), event);
        let kind = &self.scenario.faults[index].kind;
        match *kind {
            FaultKind::Reset { node } if on => self.wires.get().reset(node),
            FaultKind::HalfOpen { node } if on => self.wires.get().forget(node),
            FaultKind::Crash { node, moves, .. } | FaultKind::Stop { node, moves } => {
                if !on && moves && !sim.is_host_running(self.name(node)) {
                    self.wires.get().moves(node);
                }
            }
            FaultKind::CrashAtStorage { node, operation, power } if on => {
                self.hosts[node].disk.set_fuse(Some(operation));
                self.fuses.insert(index, (node, power));
            }
            FaultKind::CrashAtStorage { node, .. } => match self.fuses.remove(&index) {
                Some(_) => self.hosts[node].disk.set_fuse(None),
                None => self.release(sim, node),
            },
            FaultKind::BitRot { node, bits } if on => {
                self.crash(sim, node, true);
                self.hosts[node].disk.rot(bits);
                self.hosts[node].has_lost(Instant::ZERO, now(sim));
            }
            FaultKind::BitRot { node, .. } => self.release(sim, node),
            FaultKind::MisdirectedWrite { node } => {
                self.hosts[node].disk.set_misdirects(on);
                if !on {
                    self.restart(sim, node, true);
                    self.hosts[node].has_lost(Instant::ZERO, now(sim));
                }
            }
            FaultKind::FsyncFails { node, power } => {
                self.hosts[node].disk.set_sync_fails(on);
                if !on && power {
                    self.restart(sim, node, true);
                }
            }
            FaultKind::ReadFails { node } | FaultKind::DiskFull { node } | FaultKind::SlowDisk { node, .. } => {
                self.update_disk_faults(node, (index, on));
            }
            FaultKind::Clock { node, offset_s } => self.hosts[node].set_clock(if on { offset_s } else { -offset_s }),
            FaultKind::Reset { .. }
            | FaultKind::HalfOpen { .. }
            | FaultKind::Restore { .. }
            | FaultKind::DiskLost { .. }
            | FaultKind::Clone { .. } => {}
            _ => self.wires.get().set(kind, on),
        }
    }

    fn restart(&mut self, sim: &mut Sim<'_>, node: usize, power: bool) {
        self.crash(sim, node, power);
        self.schedule.release_at(now(sim) + RESTART_AFTER, node);
    }

    fn update_disk_faults(&mut self, node: usize, change: (usize, bool)) {
        let condition = self.disk_faults.change(change, &self.scenario.faults, node);
        self.hosts[node].disk.set_full(condition.full);
        self.hosts[node].disk.set_reads_fail(condition.reads_fail);
        self.hosts[node].set_slow(condition.slow.unwrap_or_default());
    }

    /// Faults outside the core remain.
    fn heal(&mut self, sim: &mut Sim<'_>) {
        self.wires.get().heal(&self.scenario.core);
        for &node in &self.scenario.core {
            self.fuses.retain(|_, (of, _)| *of != node);
            self.hosts[node].disk.mend();
            self.hosts[node].set_slow(Duration::ZERO);
            if self.held_down[node] > 0 {
                self.held_down[node] = 1;
                self.release(sim, node);
            }
        }
    }

    fn name(&self, node: usize) -> &str {
        self.hosts[node].name()
    }

    fn crash(&mut self, sim: &mut Sim<'_>, node: usize, power: bool) {
        self.held_down[node] += 1;
        self.crashes += 1;
        // Cut off I/O first: turmoil drops the futures, and their destructors would still write.
        self.hosts[node].disk.end(power);
        if power {
            self.hosts[node].lose_power();
        }
        self.wires.get().process_died(node, if power { End::Power } else { End::Killed });
        self.hosts[node].clear_fenced();
        sim.crash(self.name(node));
    }

    fn release(&mut self, sim: &mut Sim<'_>, node: usize) {
        let held = &mut self.held_down[node];
        *held = held.saturating_sub(1);
        if *held > 0 {
            return;
        }
        self.hosts[node].may_start();
        if !sim.is_host_running(self.hosts[node].name()) {
            sim.bounce(self.hosts[node].name());
        }
    }

    fn watch_fuses(&mut self, sim: &mut Sim<'_>) {
        let is_blown = |(_, (node, _)): &(&usize, &(usize, bool))| self.hosts[*node].disk.is_fuse_blown();
        let blown: Vec<usize> = self.fuses.iter().filter(is_blown).map(|(index, _)| *index).collect();
        for index in blown {
            if let Some((node, power)) = self.fuses.remove(&index) {
                self.crash(sim, node, power);
            }
        }
    }
}

fn now(sim: &Sim<'_>) -> Instant {
    Instant::ZERO + sim.elapsed()
}
