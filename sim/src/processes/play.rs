//! Applies the fault schedule to real processes.
//!
//! Faults can overlap, so a machine counts its *holds*: the reasons for which it is down. A kill adds a hold, and a
//! *release* removes one. The process starts once none is left. `routes` is the network between the processes, and also
//! keeps the run's clock and its observer.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use tokio::sync::{mpsc, oneshot};

use super::router::SharedRoutes;
use crate::checker::Invariant;
use crate::harness::site::Order;
use crate::harness::{Command, Findings, Schedule};
use crate::machine::unready::Unready;
use crate::machine::{Ended, Machine, power_cut};
use crate::observation::watch::{End, Observed};
use crate::primitives::shared::Shared;
use crate::scenario::{FaultKind, RESTART_AFTER, Scenario};

/// How often the processes are checked for an exit.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An operator's order, and where to report whether it has succeeded.
pub(super) type Task = (Order, oneshot::Sender<bool>);

/// Carries out the commands of the schedule and of the swarm's operator on the real processes.
#[derive(Debug)]
pub(super) struct Supervisor {
    scenario: Arc<Scenario>,
    machines: Vec<Machine>,
    routes: SharedRoutes,
    schedule: Schedule,
    findings: Shared<Findings>,
    pub(super) crashes: u64,
}

impl Supervisor {
    /// Schedules the first start of each server. The `leaves` start once the operator configures them.
    pub(super) fn new(
        scenario: &Arc<Scenario>,
        machines: Vec<Machine>,
        routes: SharedRoutes,
        findings: Shared<Findings>,
        leaves: &[usize],
    ) -> Self {
        let mut schedule = Schedule::new(scenario, &findings);
        for (node, spec) in scenario.nodes.iter().enumerate().filter(|(node, _)| !leaves.contains(node)) {
            schedule.release_at(Instant::ZERO + Duration::from_millis(spec.start_at_ms), node);
        }
        Self { scenario: scenario.clone(), machines, routes, schedule, findings, crashes: 0 }
    }

    /// Runs until the clients drop the sender of `done`.
    pub(super) async fn play(
        &mut self,
        mut done: oneshot::Receiver<()>,
        mut tasks: mpsc::UnboundedReceiver<Task>,
    ) -> Result<(), Unready> {
        loop {
            while let Some(command) = self.schedule.poll_command(self.now()) {
                self.execute(command).await?;
            }

            self.supervise()?;

            // A fenced process refuses writes even after its duplicate has gone, so restart it.
            for node in self.schedule.fenced_without_duplicate() {
                if self.machines[node].is_running() {
                    self.kill(node, End::Killed).await?;
                    self.schedule.release_at(self.now() + RESTART_AFTER, node);
                }
            }

            let next = self.schedule.poll_timeout().map_or(POLL_INTERVAL, |at| at.since(self.now()));
            tokio::select! {
                _ = &mut done => return Ok(()),
                Some(task) = tasks.recv() => self.carry_out(task).await?,
                () = tokio::time::sleep(next.min(POLL_INTERVAL)) => {}
            }
        }
    }

    pub(super) async fn stop_all(&mut self) -> Result<(), Unready> {
        for machine in &mut self.machines {
            machine.stop();
        }
        while self.machines.iter().any(Machine::is_running) {
            self.supervise()?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn now(&self) -> Instant {
        self.routes.lock().now()
    }

    /// Records each process that has exited. An unexpected exit is a violation, and a restart follows.
    fn supervise(&mut self) -> Result<(), Unready> {
        let now = self.now();
        for (node, machine) in self.machines.iter_mut().enumerate() {
            match machine.supervise()? {
                None => {}
                Some(Ended::Requested) => {
                    self.routes.lock().observe(Observed::Ends { node, how: End::Clean });
                    if machine.is_running() {
                        self.routes.lock().observe(Observed::Starts { node });
                    }
                }
                Some(Ended::Unexpected(detail)) => {
                    self.routes.lock().observe(Observed::Ends { node, how: End::Killed });
                    // No fault at this level makes a server exit.
                    self.findings.lock().violation(Invariant::NoPanic, now, node, detail);
                    self.schedule.release_at(now + RESTART_AFTER, node);
                }
            }
        }
        Ok(())
    }

    fn release(&mut self, node: usize) -> Result<(), Unready> {
        let was_running = self.machines[node].is_running();
        self.machines[node].release()?;
        if !was_running && self.machines[node].is_running() {
            self.routes.lock().observe(Observed::Starts { node });
        }
        Ok(())
    }

    async fn execute(&mut self, command: Command) -> Result<(), Unready> {
        match command {
            Command::Fault { index, on } => self.on_fault(index, on),
            Command::Crash { node, power: true } => self.kill(node, End::Power).await?,
            Command::Crash { node, power: false } | Command::Halt(node) => self.kill(node, End::Killed).await?,
            Command::Stop(node) => self.machines[node].stop(),
            Command::Release(node) => self.release(node)?,
            Command::BackUp(node) => self.machines[node].back_up().await?,
            Command::Restore(node) => self.machines[node].restore()?,
            Command::ReplaceDisk(node) => self.machines[node].reset_disk()?,
            Command::MountCopy { from, to } => self.machines[to].mount_copy(&self.machines[from]).await?,
            Command::UnmountCopy(node) => self.machines[node].unmount_copy()?,
            // Level 3 rejects scenarios with a core.
            Command::Heal => {}
        }
        Ok(())
    }

    async fn carry_out(&mut self, (order, done): Task) -> Result<(), Unready> {
        let mut has_succeeded = true;
        match order {
            Order::Machine(command) => self.execute(command).await?,
            Order::Connect { leaf, origin, token, collections } => {
                let [own, origin] = [leaf, origin].map(|node| super::address(node).to_string());
                let config = |data: &str| crate::harness::leaf_config(&own, &origin, &token, &collections, data);
                let is_first_start = self.machines[leaf].configure_leaf(config)?;
                if is_first_start {
                    self.release(leaf)?;
                }
            }
            // Level 3 has no containers.
            Order::RemoveContainer { .. } | Order::SetKeys { .. } => has_succeeded = false,
            Order::Rename { node, cluster } => self.machines[node].rename_cluster(&cluster)?,
            Order::BackUp(node, _) => has_succeeded = self.machines[node].write_backup(super::address(node)).await?,
            Order::Restore { node, new_cluster } => self.machines[node].restore_backup(new_cluster.is_some()).await?,
        }

        // The clients may have ended.
        let _ = done.send(has_succeeded);
        Ok(())
    }

    /// Begins the fault with this index if `on` is true, and ends it otherwise.
    fn on_fault(&mut self, index: usize, on: bool) {
        let mut routes = self.routes.lock();
        routes.observe(if on { Observed::FaultBegins(index) } else { Observed::FaultEnds(index) });

        let kind = &self.scenario.faults[index].kind;
        if let FaultKind::Pause { node } = *kind {
            routes.observe(Observed::Pauses { node, on });
            self.machines[node].pause(on);
        } else if let FaultKind::Crash { node, power: true, .. } | FaultKind::DiskLost { node } = *kind {
            routes.set_fault(&power_cut(node, &self.machines), on);
        } else {
            routes.set_fault(kind, on);
        }
    }

    async fn kill(&mut self, node: usize, how: End) -> Result<(), Unready> {
        self.crashes += 1;
        if self.machines[node].is_running() {
            self.routes.lock().observe(Observed::Ends { node, how });
        }
        self.machines[node].kill().await?;
        self.findings.lock().fenced_now.remove(&node);
        Ok(())
    }
}
