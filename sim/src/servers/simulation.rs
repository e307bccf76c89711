//! The machines and the network of one run.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use knot_engine::Instant;
use turmoil::net::TcpStream;

use super::Planted;
use super::host::Host;
use super::panics::PanicWatch;
use super::play::Stage;
use super::wires::{Network, Wires};
use crate::blackbox::{self, Command, Findings, HTTP_PORT, Runtimes, Schedule, Transport};
use crate::checker::{Invariant, settle_bound};
use crate::primitives::shared::Shared;
use crate::results::report::Report;
use crate::scenario::Scenario;

const TICK: Duration = Duration::from_millis(10);
/// Time for the final reads after convergence.
const AUDIT_WITHIN: Duration = Duration::from_secs(600);

pub(super) struct Simulation {
    pub(super) scenario: Arc<Scenario>,
    pub(super) findings: Shared<Findings>,
    pub(super) wires: Wires,
    pub(super) runtimes: Shared<Runtimes>,
    pub(super) hosts: Vec<Host>,
    /// Commands from the clients, beside those of the scenario's faults. They run before the next tick.
    pub(super) orders: Shared<VecDeque<Command>>,
}

impl Simulation {
    pub(super) fn new(scenario: Scenario, planted: Planted) -> Self {
        let scenario = Arc::new(scenario.expanded());
        let findings = Shared::new(Findings::default());
        let wires = Wires::new(Network::new(&scenario));
        let runtimes = Shared::new(Runtimes::default());
        let hosts: Vec<Host> = (0..scenario.nodes.len())
            .map(|node| Host::new(node, &scenario, &wires, &findings, &runtimes, planted))
            .collect();
        Self { scenario, findings, wires, runtimes, hosts, orders: Shared::default() }
    }

    pub(super) fn run(self, clients: impl Future<Output = ()> + 'static) -> Report {
        let Self { scenario, findings, wires, hosts, orders, .. } = self;
        let mut sim = turmoil::Builder::new()
            .simulation_duration(
                Duration::from_millis(scenario.quiet_at_ms) + settle_bound(scenario.nodes.len()) + AUDIT_WITHIN,
            )
            .tick_duration(TICK)
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(1))
            .tcp_capacity(16_384)
            .epoch(SystemTime::UNIX_EPOCH)
            .rng_seed(scenario.seed)
            .build();
        for host in &hosts {
            let host = host.clone();
            sim.host(host.name().to_owned(), move || host.clone().supervise());
        }
        sim.client("clients", async {
            clients.await;
            Ok(())
        });
        let panics = PanicWatch::begin(scenario.faults.iter().any(|fault| fault.kind.damages().is_some()));
        let mut stage = Stage::new(&scenario, &hosts, &wires, Schedule::new(&scenario, &findings));
        let ended = stage.play(&mut sim, &orders, || panics.recorded().is_some() || findings.get().is_over);
        let crashes = stage.crashes;
        let elapsed = sim.elapsed();
        drop(sim);
        if let Some(panic) = panics.recorded() {
            findings.get().violation(Invariant::NoPanic, Instant::ZERO + elapsed, 0, panic);
        }
        let findings = std::mem::take(&mut *findings.get());
        let recording = std::mem::take(&mut wires.get().recording);
        let mut report = blackbox::report(&scenario, findings, (ended, elapsed), recording);
        add_network(&mut report, &wires.get());
        report.counts.crashes = crashes;
        report
    }
}

#[derive(Clone, Debug)]
pub(super) struct Turmoil(pub(super) Arc<Scenario>);

impl Transport for Turmoil {
    type Stream = TcpStream;

    fn now(&self) -> Instant {
        Instant::ZERO + turmoil::sim_elapsed().unwrap_or_default()
    }

    async fn connect(&self, node: usize) -> io::Result<TcpStream> {
        TcpStream::connect((self.0.nodes[node].name.as_str(), HTTP_PORT)).await
    }
}

fn add_network(report: &mut Report, network: &Network) {
    if let Some(leak) = network.leak() {
        blackbox::report_leak(report, leak);
    }
    let counts = network.counts();
    report.trace = network.trace();
    report.counts.datagrams = counts.datagrams;
    report.counts.datagrams_lost = counts.lost;
    report.counts.frames = counts.frames;
    report.counts.connects = counts.connects;
}
