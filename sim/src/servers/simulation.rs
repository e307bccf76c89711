//! The machines and the network of one run.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;

use super::client_links::ClientLinks;
use super::host::Host;
use super::play::SimulatedMachines;
use super::runtimes::Runtimes;
use super::scheduler::Scheduler;
use super::strikes::Strikes;
use super::wires::{Network, Wires};
use super::{Planted, current};
use crate::checker::{Invariant, settle_bound};
use crate::harness::{self, Command, Findings, Schedule};
use crate::models::triggers::Triggers;
use crate::primitives::shared::Shared;
use crate::results::panics;
use crate::results::report::Report;
use crate::scenario::{Scenario, Tuning};

/// Time for the final reads after convergence.
const AUDIT_WITHIN: Duration = Duration::from_secs(600);

/// A run before its start. The caller can adjust the machines, and build its clients from the shared parts.
pub(super) struct Simulation {
    pub(super) scenario: Arc<Scenario>,
    pub(super) tuning: Tuning,
    pub(super) triggers: Shared<Triggers>,
    pub(super) findings: Shared<Findings>,
    pub(super) wires: Wires,
    pub(super) client_links: ClientLinks,
    pub(super) runtimes: Shared<Runtimes>,
    pub(super) hosts: Vec<Host>,
    /// Commands from the clients, beside those of the scenario's faults. They run before the next tick.
    pub(super) orders: Shared<VecDeque<Command>>,
}

impl Simulation {
    pub(super) fn new(scenario: Scenario, tuning: &Tuning, planted: Planted) -> Self {
        let scenario = Arc::new(scenario.expanded());
        let findings = Shared::new(Findings::default());
        let wires = Wires::new(Network::new(&scenario));
        let client_links = ClientLinks::new();
        let runtimes = Shared::new(Runtimes::default());
        let hosts: Vec<Host> = (0..scenario.nodes.len())
            .map(|node| Host::new(node, &scenario, &wires, &client_links, &findings, &runtimes, planted))
            .collect();
        let triggers = Shared::new(Triggers::new(&scenario, tuning));
        Self {
            scenario,
            tuning: tuning.clone(),
            triggers,
            findings,
            wires,
            client_links,
            runtimes,
            hosts,
            orders: Shared::default(),
        }
    }

    /// Runs the machines and the faults until `clients` returns or a violation ends the run.
    pub(super) fn run(self, clients: impl Future<Output = ()> + 'static) -> Report {
        let Self { scenario, tuning, triggers, findings, wires, client_links, hosts, orders, .. } = self;
        let limit = Duration::from_millis(scenario.quiet_at_ms) + settle_bound(scenario.nodes.len()) + AUDIT_WITHIN;
        let mut sim = Scheduler::new(&hosts, clients, client_links, limit);

        // Every panic counts, even if a task catches it, except in libraries that read a corrupt disk.
        let has_damage = scenario.faults.iter().any(|fault| fault.kind.damages().is_some());
        panics::find_server_with(current::machine);
        let schedule = Schedule::new(&scenario, &findings).with_triggers(&triggers);
        let mut machines = SimulatedMachines::new(&scenario, &tuning, &hosts, &wires, schedule);
        let tick_began = machines.tick_began.clone();
        let strikes = Strikes {
            scenario: scenario.clone(),
            tuning: tuning.clone(),
            triggers,
            hosts: hosts.clone(),
            wires: wires.clone(),
            tick_began,
        };

        let listening = strikes.listen();
        let is_over = || panics::first(has_damage).is_some() || findings.lock().is_over;
        let ended = tuning.with_knobs(|| machines.play(&mut sim, &orders, is_over));
        drop(listening);
        let crashes = machines.crashes;
        let elapsed = sim.elapsed();

        // This drops the servers, whose destructors can still panic.
        drop(sim);
        if let Some(panic) = panics::first(has_damage) {
            findings.lock().violation(Invariant::NoPanic, Instant::ZERO + elapsed, panic.node, panic.detail);
        }
        if let Err(why) = ended {
            findings.lock().violation(Invariant::Progress, Instant::ZERO + elapsed, 0, why);
        }

        let recording = std::mem::take(&mut wires.lock().recording);
        let mut report = findings.lock().report(&scenario, elapsed, recording);
        add_network(&mut report, &wires.lock());
        report.counts.crashes = crashes;
        report
    }
}

/// Adds what the network has seen: a leak of plaintext, the trace and the counts.
fn add_network(report: &mut Report, network: &Network) {
    if let Some((node, plaintext)) = network.leak() {
        harness::report_leak(report, node, plaintext);
    }

    let counts = network.counts();
    report.trace = network.trace();
    report.counts.datagrams = counts.datagrams;
    report.counts.datagrams_lost = counts.lost;
    report.counts.frames = counts.frames;
    report.counts.connects = counts.connects;
}
