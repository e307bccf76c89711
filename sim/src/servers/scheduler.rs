//! Runs the machines and the clients on one thread and one virtual clock.
//!
//! Each machine has a tokio runtime whose clock stands still until all of its tasks wait. In every *tick*, the machines
//! in turn and then the clients run for [`TICK`] of that time. What they send each other arrives in a later tick.
//!
//! A paused machine misses its turns, so none of its code runs. Its next turn begins with a jump of its clock, which
//! makes all timers of the pause overdue at once.

use std::time::Duration;

use knot_engine::Instant;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::{advance, sleep, sleep_until};
use tracing::{Span, info_span};

use super::client_links::ClientLinks;
use super::current::Turn;
use super::host::Host;

const TICK: Duration = Duration::from_millis(10);

/// The runtimes of one run.
pub(super) struct Scheduler {
    machines: Vec<Machine>,
    clients: Program,
    client_links: ClientLinks,
    /// When the next tick begins.
    now: Instant,
    /// The clients must finish within this time.
    limit: Duration,
}

struct Machine {
    host: Host,
    /// The supervisor and its server. It is `None` while the machine is down.
    program: Option<Program>,
    /// The number of faults that pause the machine.
    pauses: u32,
}

impl Scheduler {
    pub(super) fn new(
        hosts: &[Host],
        clients: impl Future<Output = ()> + 'static,
        client_links: ClientLinks,
        limit: Duration,
    ) -> Self {
        let now = Instant::ZERO;
        let machines = hosts.iter().map(|host| Machine { host: host.clone(), program: None, pauses: 0 }).collect();
        let mut scheduler = Self { machines, clients: Program::new("clients", now, clients), client_links, now, limit };
        for node in 0..hosts.len() {
            scheduler.start(node);
        }
        scheduler
    }

    /// When the next tick begins.
    pub(super) const fn now(&self) -> Instant {
        self.now
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.now.since(Instant::ZERO)
    }

    pub(super) fn is_running(&self, node: usize) -> bool {
        self.machines[node].program.as_ref().is_some_and(Program::is_running)
    }

    pub(super) fn is_paused(&self, node: usize) -> bool {
        self.machines[node].pauses > 0
    }

    /// Starts the machine's supervisor.
    pub(super) fn start(&mut self, node: usize) {
        self.kill(node);
        let Machine { host, program, .. } = &mut self.machines[node];
        *program = Some(Program::new(host.name(), self.now, host.clone().supervise()));
    }

    /// Drops all tasks of the machine.
    pub(super) fn kill(&mut self, node: usize) {
        self.machines[node].program = None;
    }

    /// Begins or ends one pause. It also holds back a process that starts meanwhile.
    pub(super) fn set_paused(&mut self, node: usize, on: bool) {
        let pauses = &mut self.machines[node].pauses;
        *pauses = if on { *pauses + 1 } else { pauses.saturating_sub(1) };
    }

    pub(super) fn end_pauses(&mut self, node: usize) {
        self.machines[node].pauses = 0;
    }

    /// Runs one tick, and returns whether the clients have finished. Fails after a panic, or beyond the time limit.
    pub(super) fn step(&mut self) -> Result<bool, String> {
        self.client_links.begin_tick();
        for (node, Machine { host, program, pauses }) in self.machines.iter_mut().enumerate() {
            let Some(program) = program.as_mut().filter(|program| program.is_running()) else { continue };

            // The kernel of a paused process still accepts connections and bytes.
            self.client_links.deliver_to_machine(node);
            if *pauses == 0 {
                program.take_turn(Some(node), self.now, &host.interrupt)?;
            }
        }

        self.client_links.deliver_to_clients();
        self.clients.take_turn(None, self.now, &Notify::new())?;
        self.now = self.now + TICK;

        let is_finished = !self.clients.is_running();
        if !is_finished && self.elapsed() > self.limit {
            return Err(format!("the clients have not finished within {:?}", self.limit));
        }
        Ok(is_finished)
    }
}

/// A future, the tasks that it spawns, and their runtime.
struct Program {
    runtime: Runtime,
    local: LocalSet,
    /// It is `None` once the future has returned.
    main: Option<JoinHandle<()>>,
    started: Instant,
    /// What the runtime's clock showed at that time.
    started_locally: tokio::time::Instant,
    /// Puts the program's name into each line of its log.
    span: Span,
}

impl Program {
    fn new(name: &str, now: Instant, main: impl Future<Output = ()> + 'static) -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().expect("it needs no I/O");

        // Timers fire at whole milliseconds, so this aligns the clock with them.
        let started_locally = runtime.block_on(async {
            sleep(Duration::from_millis(1)).await;
            tokio::time::Instant::now()
        });

        let local = LocalSet::new();
        let main = Some(local.spawn_local(main));
        Self { runtime, local, main, started: now, started_locally, span: info_span!("node", name) }
    }

    const fn is_running(&self) -> bool {
        self.main.is_some()
    }

    /// Runs the tasks from `began` until the end of the tick, or until `interrupt` is notified.
    fn take_turn(&mut self, machine: Option<usize>, began: Instant, interrupt: &Notify) -> Result<(), String> {
        let began_locally = self.started_locally + began.since(self.started);
        let until_end = async {
            let missed = began_locally.duration_since(tokio::time::Instant::now());
            if !missed.is_zero() {
                advance(missed).await;
            }
            sleep_until(began_locally + TICK).await;
        };
        let turn = self.local.run_until(async {
            tokio::select! {
                biased;
                () = interrupt.notified() => {}
                () = until_end => {}
            }
        });

        let _entered = self.span.enter();
        Turn { machine, began, began_locally }.during(|| self.runtime.block_on(turn));

        match self.main.take_if(|main| main.is_finished()) {
            Some(main) => self.runtime.block_on(main).map_err(|error| error.to_string()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::primitives::shared::Shared;
    use crate::servers::current;

    #[test]
    fn the_timers_of_a_pause_fire_when_it_ends() {
        let fired_at_ms = Shared::new(Vec::new());
        let record = fired_at_ms.clone();
        let mut program = Program::new("n0", Instant::ZERO, async move {
            for due_ms in [5, 15, 40, 105] {
                let record = record.clone();
                tokio::spawn(async move {
                    sleep(Duration::from_millis(due_ms)).await;
                    record.lock().push(current::time().unwrap().as_micros() / 1_000);
                });
            }
            std::future::pending().await
        });

        for tick in [0, 10] {
            program.take_turn(Some(0), Instant::ZERO + TICK * tick, &Notify::new()).unwrap();
        }
        assert_eq!(*fired_at_ms.lock(), [5, 100, 100, 105]);
    }
}
