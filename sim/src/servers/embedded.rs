//! Runs a user's test with one `knot_embed::Store` for each simulated machine.
//!
//! Each machine runs a whole server, whose node is the one that `knot-embed` starts. The test takes the place of the
//! clients, and its stores reach those nodes through their handles.

use std::collections::VecDeque;
use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use knot_embed::Store;
use knot_engine::Instant;
use tokio::time::sleep;

use super::host::{Host, now};
use super::simulation::Simulation;
use super::swarm::site::SimulatedSite;
use super::wires::Wires;
use super::{Planted, server_log};
use crate::checker::{Invariant, Violation};
use crate::harness::agreement::Agreement;
use crate::harness::{self, Command, Inspector, SharedSite, at_ms, living};
use crate::observation::watch::{Observed, Observer};
use crate::primitives::shared::Shared;
use crate::results::panics::caught;
use crate::results::report::Report;
use crate::scenario::{Fault, FaultKind, Scenario, Tuning};
use crate::swarm::draw;

/// The test begins once the servers have met, or after this time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What a test of [`simulate`](crate::application::simulate) gets: the stores, and the means to disturb them.
///
/// Its methods take the name of a server, or of a zone. They panic if the scenario has no such name.
#[derive(Clone)]
pub struct SimulatedCluster {
    hosts: Vec<Host>,
    wires: Wires,
    commands: Shared<VecDeque<Command>>,
    agreement: Agreement,
    ordered: Shared<OrderedFaults>,
}

/// The faults that the test itself has ordered, beside those of its scenario.
#[derive(Default)]
struct OrderedFaults {
    all: Vec<Fault>,
    /// Indices into `all`.
    active: VecDeque<usize>,
}

/// What a run leaves behind.
pub(crate) struct Played {
    pub(crate) report: Report,
    /// With the faults that the test has ordered.
    pub(crate) scenario: Scenario,
    pub(crate) log: Vec<(Instant, String)>,
}

impl SimulatedCluster {
    /// The seed of this run. Derive your own random choices from it, so that the run repeats.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.scenario().seed
    }

    /// The names of all servers.
    #[must_use]
    pub fn servers(&self) -> Vec<String> {
        self.scenario().nodes.iter().map(|node| node.name.clone()).collect()
    }

    /// Waits until this time of the scenario. `tokio::time::sleep` takes simulated time too.
    pub async fn sleep_until(&self, time: Duration) {
        sleep((Instant::ZERO + time).since(now())).await;
    }

    /// The store on a server, or on the first one of a zone. If the server is down, this waits for its start.
    ///
    /// After a crash, that store fails with `Error::Closed`, and this method gives the next one.
    pub async fn store(&self, server: &str) -> Store {
        let host = &self.hosts[or_panic(self.scenario().servers_named(server))[0]];
        loop {
            if let Some(handle) = host.handle()
                && let Ok(store) = Store::from_handle(handle).await
            {
                return store;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Blocks all traffic between two groups of servers, until [`heal`](Self::heal).
    pub fn partition(&self, left: &[&str], right: &[&str]) {
        let entry = toml::toml! { kind = "partition" };
        let sides = [("left", left), ("right", right)].map(|(key, names)| (key.to_owned(), names.to_vec().into()));
        let kind = or_panic(self.scenario().ordered_fault(entry.into_iter().chain(sides).collect())).kind;
        self.wires.lock().set_fault(&kind, true);
        self.record(kind);
    }

    /// Cuts the power of a server, until [`heal`](Self::heal). None of its code runs after this call.
    pub fn crash(&self, server: &str) {
        let node = or_panic(self.scenario().server_named(server));
        self.record(FaultKind::Crash { node, power: true, moves: false });
        self.commands.lock().push_back(Command::Crash { node, power: true });
    }

    /// Ends the faults that the test has ordered, and waits for the end of the scenario's. It returns once all servers
    /// hold the same documents, so stop your writes first.
    pub async fn heal(&self) {
        while let Some(kind) = self.end_next() {
            if let FaultKind::Crash { node, .. } = kind {
                self.commands.lock().push_back(Command::Release(node));
            } else {
                self.wires.lock().set_fault(&kind, false);
            }
        }

        sleep(self.scenario().quiet_at().since(now())).await;
        if !self.agreement.require().await {
            // The violation ends the run.
            std::future::pending::<()>().await;
        }
    }

    fn scenario(&self) -> &Scenario {
        &self.agreement.scenario
    }

    fn record(&self, kind: FaultKind) {
        let mut ordered = self.ordered.lock();
        let index = ordered.all.len();
        ordered.all.push(Fault::new(now_ms(), None, kind));
        ordered.active.push_back(index);
        self.wires.lock().recording.observe(now(), Observed::FaultBegins(self.scenario().faults.len() + index));
    }

    /// Records the end of an active fault, and returns it.
    fn end_next(&self) -> Option<FaultKind> {
        let mut ordered = self.ordered.lock();
        let index = ordered.active.pop_front()?;
        self.wires.lock().recording.observe(now(), Observed::FaultEnds(self.scenario().faults.len() + index));

        let fault = &mut ordered.all[index];
        fault.for_ms = Some(now_ms() - fault.at_ms);
        Some(fault.kind.clone())
    }

    /// Runs the test between the forming of the cluster and the final checks.
    async fn play(self, test: impl AsyncFnOnce(Self) -> Result<(), Box<dyn Error>>) {
        let first_fault = self.scenario().faults.iter().map(|fault| at_ms(fault.at_ms)).min();
        let within = first_fault.map_or(JOIN_TIMEOUT, |at| at.since(now()).min(JOIN_TIMEOUT));
        // A server may start late on purpose.
        let _ = tokio::time::timeout(within, self.agreement.wait(within)).await;

        match test(self.clone()).await {
            Ok(()) => {
                self.heal().await;
                self.agreement.audit().await;
            }
            Err(error) => {
                let detail = format!("{}{error}", Violation::ON_NO_SERVER);
                self.agreement.findings.lock().end_with(Invariant::Application, now(), 0, detail);
            }
        }
    }
}

impl fmt::Debug for SimulatedCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimulatedCluster").field("seed", &self.seed()).finish_non_exhaustive()
    }
}

/// Runs one seed. The test's error or panic becomes a violation on no server.
pub(crate) fn run(
    mut scenario: Scenario,
    test: impl AsyncFnOnce(SimulatedCluster) -> Result<(), Box<dyn Error>> + 'static,
) -> Played {
    let ordered = Shared::<OrderedFaults>::default();
    let simulate = |scenario: Scenario| {
        let mut simulation = Simulation::new(scenario.clone(), &Tuning::default(), Planted::default());
        let site = SharedSite(Arc::new(SimulatedSite::new(&mut simulation, &draw::plain(scenario))));
        let scenario = simulation.scenario.clone();
        let findings = simulation.findings.clone();

        let inspector = Inspector::new(&site, &scenario, &findings);
        let operator = harness::operate(site.clone(), scenario.clone(), findings.clone());
        let cluster = SimulatedCluster {
            hosts: simulation.hosts.clone(),
            wires: simulation.wires.clone(),
            commands: simulation.orders.clone(),
            agreement: Agreement { nodes: living(&scenario), site, scenario, findings },
            ordered: ordered.clone(),
        };
        simulation.run(async move {
            tokio::select! {
                biased;
                () = Box::pin(cluster.play(test)) => {}
                never = inspector.work() => match never {},
                never = operator => match never {},
            }
        })
    };

    let (report, log) = server_log::collect(|| caught(scenario.clone(), simulate));
    scenario.faults.append(&mut ordered.lock().all);
    Played { report, scenario, log }
}

fn now_ms() -> u64 {
    now().as_micros() / 1_000
}

/// A wrong name is a mistake in the test.
fn or_panic<T>(found: Result<T, String>) -> T {
    found.unwrap_or_else(|why| panic!("{why}"))
}
