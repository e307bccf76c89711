//! Owns the servers' processes, and begins and ends the faults of the scenario and of the program.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use tokio::sync::Mutex;

use super::relay::Relay;
use super::site::LoopbackSite;
use crate::checker::Invariant;
use crate::harness::Findings;
use crate::harness::site::Site as _;
use crate::machine::unready::{IoContext, Unready};
use crate::machine::{Ended, Launch, Machine, data_setting, power_cut};
use crate::primitives::shared::Shared;
use crate::scenario::{Fault, FaultKind, NodeSpec, RESTART_AFTER, Scenario};

/// A server that keeps exiting is reported this often.
const EXITS_REPORTED_MAX: usize = 10;

pub(super) type SharedCluster = Arc<Mutex<Cluster>>;

#[derive(Debug)]
pub(super) struct Cluster {
    scenario: Arc<Scenario>,
    site: Arc<LoopbackSite>,
    relay: Relay,
    findings: Shared<Findings>,
    machines: Vec<Machine>,
    /// When each occurrence of the scenario's faults begins, in order, with the index of its fault.
    upcoming: VecDeque<(Instant, usize)>,
    /// By id.
    active: BTreeMap<u64, ActiveFault>,
    /// When to start the servers that have exited by themselves.
    restarts: VecDeque<(Instant, usize)>,
    counts: FaultCounts,
}

#[derive(Debug)]
struct ActiveFault {
    kind: FaultKind,
    ends: Option<Instant>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FaultCounts {
    /// The scenario's faults that have begun.
    pub(crate) played: u64,
    /// The scenario's faults that were due only after the program's end.
    pub(crate) skipped: u64,
    /// The faults that the program has ordered.
    pub(crate) ordered: u64,
}

/// Whether a run can inject the fault. It has no operator, and could not tell which losses a replaced disk excuses.
pub(super) fn supports(kind: &FaultKind) -> bool {
    use FaultKind::{Clone, DiskLost, Evict, Restore};
    kind.suits_processes() && !matches!(kind, Restore { .. } | DiskLost { .. } | Clone { .. } | Evict { .. })
}

impl Cluster {
    /// Creates a folder for each server within `folder`, and starts the processes.
    pub(super) fn start(
        scenario: &Arc<Scenario>,
        site: &Arc<LoopbackSite>,
        relay: Relay,
        findings: &Shared<Findings>,
        folder: &Path,
    ) -> Result<Self, Unready> {
        let binary = std::env::current_exe().at("this program")?;
        let mut machines = Vec::new();
        for (node, spec) in scenario.nodes.iter().enumerate() {
            let mut arguments = vec!["exec-server".to_owned(), node.to_string()];
            let addresses = [relay.streams, relay.datagrams].into_iter().chain(site.cluster_addresses());
            arguments.extend(addresses.map(|address| address.to_string()));
            let launch =
                Launch { wrapper: Vec::new(), binary: binary.clone(), arguments, token: site.token().to_owned() };

            let home = folder.join(&spec.name);
            let mut machine = Machine::new(launch, home.clone(), &config(site, node, spec, &home))?;
            machine.release()?;
            machines.push(machine);
        }

        Ok(Self {
            scenario: scenario.clone(),
            site: site.clone(),
            relay,
            findings: findings.clone(),
            machines,
            upcoming: VecDeque::new(),
            active: BTreeMap::new(),
            restarts: VecDeque::new(),
            counts: FaultCounts::default(),
        })
    }

    /// Lets the scenario's times count from now. Its faults at time zero are in effect when this returns.
    pub(super) async fn begin_scenario(&mut self) -> Result<(), Unready> {
        let now = self.site.now();
        for (index, fault) in self.scenario.faults.iter().enumerate() {
            self.upcoming.extend(fault.begins_at_ms().map(|at_ms| (now + Duration::from_millis(at_ms), index)));
        }
        self.upcoming.make_contiguous().sort_unstable();
        self.advance().await
    }

    /// Ends all faults, and drops those that have not begun.
    pub(super) async fn end_scenario(&mut self) -> Result<FaultCounts, Unready> {
        self.counts.skipped = std::mem::take(&mut self.upcoming).len() as u64;
        self.end_all().await?;
        Ok(self.counts)
    }

    /// Ends and begins the faults that are due, and restarts servers. Call it every few milliseconds.
    pub(super) async fn advance(&mut self) -> Result<(), Unready> {
        let now = self.site.now();
        let is_over = |_: &u64, fault: &mut ActiveFault| fault.ends.is_some_and(|ends| ends <= now);
        for (_, fault) in self.active.extract_if(.., is_over).collect::<Vec<_>>() {
            self.set_fault(&fault.kind, false).await?;
        }

        while let Some((at, index)) = self.upcoming.pop_front_if(|(at, _)| *at <= now) {
            self.counts.played += 1;
            self.begin(self.scenario.faults[index].clone(), at).await?;
        }
        self.supervise(now)
    }

    /// Begins a fault of the program, and returns its id.
    pub(super) async fn order(&mut self, fault: Fault) -> Result<u64, Unready> {
        self.counts.ordered += 1;
        self.begin(fault, self.site.now()).await
    }

    /// Returns whether the fault was active.
    pub(super) async fn end(&mut self, id: u64) -> Result<bool, Unready> {
        let Some(fault) = self.active.remove(&id) else { return Ok(false) };
        self.set_fault(&fault.kind, false).await?;
        Ok(true)
    }

    pub(super) async fn end_all(&mut self) -> Result<(), Unready> {
        while let Some((_, fault)) = self.active.pop_first() {
            self.set_fault(&fault.kind, false).await?;
        }
        Ok(())
    }

    pub(super) fn active_faults(&self) -> impl ExactSizeIterator<Item = (u64, &FaultKind)> {
        self.active.iter().map(|(id, fault)| (*id, &fault.kind))
    }

    pub(super) fn should_answer(&self, node: usize) -> bool {
        self.machines[node].should_answer()
    }

    pub(super) fn is_running(&self, node: usize) -> bool {
        self.machines[node].is_running()
    }

    pub(super) async fn kill_all(&mut self) -> Result<(), Unready> {
        for machine in &mut self.machines {
            machine.kill().await?;
        }
        Ok(())
    }

    async fn begin(&mut self, fault: Fault, at: Instant) -> Result<u64, Unready> {
        let id = self.counts.played + self.counts.ordered;
        self.set_fault(&fault.kind, true).await?;
        let ends = fault.for_ms.map(|for_ms| at + Duration::from_millis(for_ms));
        self.active.insert(id, ActiveFault { kind: fault.kind, ends });
        Ok(id)
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest are network faults")]
    async fn set_fault(&mut self, kind: &FaultKind, on: bool) -> Result<(), Unready> {
        if let FaultKind::Crash { node, power: true, .. } = *kind {
            self.relay.set_fault(&power_cut(node, &self.machines), on);
        }

        match *kind {
            FaultKind::Crash { node, .. } if on => self.machines[node].kill().await?,
            FaultKind::Stop { node, .. } if on => self.machines[node].stop(),
            FaultKind::Crash { node, .. } | FaultKind::Stop { node, .. } => self.machines[node].release()?,
            FaultKind::Pause { node } => self.machines[node].pause(on),
            _ => self.relay.set_fault(kind, on),
        }
        Ok(())
    }

    /// An exit that no fault has caused is a violation, and a restart follows.
    fn supervise(&mut self, now: Instant) -> Result<(), Unready> {
        for (node, machine) in self.machines.iter_mut().enumerate() {
            let Some(Ended::Unexpected(detail)) = machine.supervise()? else { continue };
            self.restarts.push_back((now + RESTART_AFTER, node));

            let mut findings = self.findings.lock();
            if findings.violations().len() < EXITS_REPORTED_MAX {
                findings.violation(Invariant::NoPanic, now, node, detail);
            }
        }

        while let Some((_, node)) = self.restarts.pop_front_if(|(at, _)| *at <= now) {
            self.machines[node].release()?;
        }
        Ok(())
    }
}

/// A server's `knot.toml`. It hosts no spaces, so that it leaves the machine's containers alone.
fn config(site: &LoopbackSite, node: usize, spec: &NodeSpec, home: &Path) -> String {
    let NodeSpec { name, zone, .. } = spec;
    let http = site.http_address(node);
    let addresses = site.cluster_addresses();
    let own = addresses[node];
    let peers: Vec<String> = addresses.iter().filter(|peer| **peer != own).map(SocketAddr::to_string).collect();
    format!(
        "[server]\nname = '{name}'\nzone = '{zone}'\nlisten = '{http}'\nurl = 'http://{http}'\n{}\
         [server.spaces]\nruntime = 'none'\n\
         [server.cluster]\nkey = '{}'\nbind_addr = '{own}'\nadvertise_addr = '{own}'\npeers = {peers:?}\n",
        data_setting(home),
        site.cluster_key,
    )
}
