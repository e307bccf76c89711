//! Steps the simulation and applies the fault schedule.
//!
//! Each crash or stop puts a *hold* on its machine, which starts again once all holds are released. A disk's *fuse*
//! counts writes and syncs down, and *blows* at zero to crash the process in the middle of its storage work.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use knot_engine::Instant;

use super::host::Host;
use super::scheduler::Scheduler;
use super::wires::Wires;
use crate::harness::{Command, Schedule};
use crate::observation::coverage;
use crate::observation::watch::{End, Observed, Observer};
use crate::primitives::shared::Shared;
use crate::scenario::{DiskFaults, FaultKind, RESTART_AFTER, Scenario, Tuning};

/// How often the maintenance of a store runs without a commit, if its disk has a capacity.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(100);

/// Carries out the commands of the schedule and of the swarm's operator on the simulated machines.
pub(super) struct SimulatedMachines<'a> {
    scenario: &'a Scenario,
    tuning: &'a Tuning,
    hosts: &'a [Host],
    wires: &'a Wires,
    schedule: Schedule,
    /// The number of holds on each machine, as [`Command`] defines them.
    held_down: Vec<u32>,
    /// The storage crashes that have yet to happen, by the index of their fault.
    fuses: BTreeMap<usize, Fuse>,
    disk_faults: DiskFaults,
    maintenance_at: Instant,
    pub(super) crashes: u64,
    /// When the current tick began.
    pub(super) tick_began: Rc<Cell<Instant>>,
}

/// The crash that follows once the fuse of a machine's disk has blown.
struct Fuse {
    node: usize,
    power: bool,
}

impl<'a> SimulatedMachines<'a> {
    pub(super) fn new(
        scenario: &'a Scenario,
        tuning: &'a Tuning,
        hosts: &'a [Host],
        wires: &'a Wires,
        schedule: Schedule,
    ) -> Self {
        let held_down = vec![0; hosts.len()];
        let fuses = BTreeMap::new();
        let disk_faults = DiskFaults::default();
        Self {
            scenario,
            tuning,
            hosts,
            wires,
            schedule,
            held_down,
            fuses,
            disk_faults,
            maintenance_at: Instant::ZERO,
            crashes: 0,
            tick_began: Rc::new(Cell::new(Instant::ZERO)),
        }
    }

    /// Runs until the clients finish or `is_over`. Fails if they take too long.
    pub(super) fn play(
        &mut self,
        sim: &mut Scheduler,
        orders: &Shared<VecDeque<Command>>,
        is_over: impl Fn() -> bool,
    ) -> Result<(), String> {
        loop {
            self.tick_began.set(sim.now());
            self.apply_due(sim, orders);
            self.wires.lock().advance(sim.elapsed());
            let stepped = sim.step();

            if is_over() {
                return Ok(());
            }
            match stepped {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(why) => return Err(why),
            }
        }
    }

    /// Does to the machines what is due before the next tick.
    fn apply_due(&mut self, sim: &mut Scheduler, orders: &Shared<VecDeque<Command>>) {
        while let Some(command) = self.schedule.poll_command(sim.now()) {
            self.execute(sim, command);
        }
        let ordered = std::mem::take(&mut *orders.lock());
        for command in ordered {
            self.execute(sim, command);
        }

        if sim.now() >= self.maintenance_at {
            self.maintenance_at = sim.now() + MAINTENANCE_INTERVAL;
            for host in self.hosts.iter().filter(|host| !sim.is_paused(host.node)) {
                host.maintain_store();
            }
        }

        self.watch_fuses(sim);
        for node in self.schedule.fenced_without_duplicate() {
            if self.held_down[node] == 0 {
                self.restart(sim, node, End::Killed);
            }
        }
    }

    fn execute(&mut self, sim: &mut Scheduler, command: Command) {
        match command {
            Command::Fault { index, on } => self.on_fault(sim, index, on),
            Command::Crash { node, power } => self.crash(sim, node, crash_kind(power)),
            Command::Halt(node) => self.crash(sim, node, End::Power),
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

    /// Begins the fault with this index if `on` is true, and ends it otherwise.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest are network faults")]
    fn on_fault(&mut self, sim: &mut Scheduler, index: usize, on: bool) {
        let event = if on { Observed::FaultBegins(index) } else { Observed::FaultEnds(index) };
        self.wires.lock().recording.observe(sim.now(), event);

        let kind = &self.scenario.faults[index].kind;
        let options = self.tuning.options(&self.scenario.faults[index]);
        coverage::on_fault(kind, on, sim.now());
        match *kind {
            FaultKind::Reset { node } if on => self.wires.lock().reset(node),
            FaultKind::HalfOpen { node } if on => self.wires.lock().make_half_open(node),
            FaultKind::Crash { node, moves, .. } | FaultKind::Stop { node, moves } => {
                if !on && moves && !sim.is_running(node) {
                    self.wires.lock().change_address(node);
                }
            }
            FaultKind::CrashAtStorage { node, operation, power } if on => {
                self.hosts[node].disk.set_fuse(Some(operation));
                self.fuses.insert(index, Fuse { node, power });
            }
            FaultKind::CrashAtStorage { node, .. } => match self.fuses.remove(&index) {
                Some(_) => self.hosts[node].disk.set_fuse(None),
                // The fuse has blown, so the crash has put a hold on the machine.
                None => self.release(sim, node),
            },
            FaultKind::BitRot { node, bits } if on => {
                self.crash(sim, node, End::Power);
                for _ in 0..bits {
                    self.hosts[node].disk.damage_any_file(options.damage);
                }
                self.hosts[node].record_damage(sim.now());
            }
            FaultKind::BitRot { node, .. } => self.release(sim, node),
            FaultKind::MisdirectedWrite { node } => {
                self.hosts[node].disk.set_misdirects(on && !options.reads);
                self.hosts[node].disk.set_misreads(on && options.reads);
                if !on {
                    // The cache hides the misdirected write until a power cut.
                    self.restart(sim, node, End::Power);
                    self.hosts[node].record_damage(sim.now());
                }
            }
            FaultKind::FsyncFails { node, power } => {
                self.hosts[node].disk.set_sync_fails(on);
                if !on && power {
                    self.restart(sim, node, End::Power);
                }
            }
            FaultKind::DiskFull { node } if options.room_bytes.is_some() => {
                self.hosts[node].disk.set_room(if on { options.room_bytes } else { None });
            }
            FaultKind::ReadFails { node } | FaultKind::DiskFull { node } | FaultKind::SlowDisk { node, .. } => {
                self.update_disk_faults(node, index, on);
            }
            FaultKind::Pause { node } => {
                self.wires.lock().recording.observe(sim.now(), Observed::Pauses { node, on });
                sim.set_paused(node, on);
            }
            FaultKind::Clock { node, offset_s } => self.hosts[node].shift_clock(if on { offset_s } else { -offset_s }),
            FaultKind::Reset { .. }
            | FaultKind::HalfOpen { .. }
            | FaultKind::Restore { .. }
            | FaultKind::DiskLost { .. }
            | FaultKind::Clone { .. } => {}
            _ => self.wires.lock().set_fault(kind, on),
        }
    }

    fn restart(&mut self, sim: &mut Scheduler, node: usize, how: End) {
        self.crash(sim, node, how);
        self.schedule.release_at(sim.now() + RESTART_AFTER, node);
    }

    fn update_disk_faults(&mut self, node: usize, index: usize, on: bool) {
        let condition = self.disk_faults.set_active(index, on, &self.scenario.faults, node);
        self.hosts[node].disk.set_full(condition.full);
        self.hosts[node].disk.set_reads_fail(condition.reads_fail);
        self.hosts[node].set_slow(condition.slow.unwrap_or_default());
    }

    /// Ends all faults of the scenario's core, and starts its servers. Faults outside the core remain.
    fn heal(&mut self, sim: &mut Scheduler) {
        self.wires.lock().heal(&self.scenario.core);
        for &node in &self.scenario.core {
            self.fuses.retain(|_, fuse| fuse.node != node);
            self.hosts[node].disk.clear_faults();
            self.hosts[node].set_slow(Duration::ZERO);
            sim.end_pauses(node);
            if self.held_down[node] > 0 {
                self.held_down[node] = 1;
                self.release(sim, node);
            }
        }
    }

    /// Kills the process, and puts a hold on its machine.
    fn crash(&mut self, sim: &mut Scheduler, node: usize, how: End) {
        self.held_down[node] += 1;
        self.crashes += 1;

        // Cut off I/O first: the destructors of the tasks would still write.
        let power = how == End::Power;
        self.hosts[node].disk.end(power);
        if power {
            self.hosts[node].lose_power();
        }
        self.wires.lock().process_died(node, how);

        self.hosts[node].clear_fenced();
        sim.kill(node);
    }

    /// Removes one hold, and starts the process if that was the last.
    fn release(&mut self, sim: &mut Scheduler, node: usize) {
        let held = &mut self.held_down[node];
        *held = held.saturating_sub(1);
        if *held > 0 {
            return;
        }

        self.hosts[node].allow_start();
        if !sim.is_running(node) {
            sim.start(node);
        }
    }

    /// Crashes each machine whose fuse has blown.
    fn watch_fuses(&mut self, sim: &mut Scheduler) {
        let blown = self.fuses.iter().filter(|(_, fuse)| self.hosts[fuse.node].disk.is_fuse_blown());
        let blown: Vec<usize> = blown.map(|(index, _)| *index).collect();
        for index in blown {
            if let Some(Fuse { node, power }) = self.fuses.remove(&index) {
                self.crash(sim, node, crash_kind(power));
            }
        }
    }
}

/// How a process ends in a fault with the field `power`.
pub(super) fn crash_kind(power: bool) -> End {
    if power { End::Power } else { End::Killed }
}
