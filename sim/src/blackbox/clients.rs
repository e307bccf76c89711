//! Runs the workload over HTTP, waits for convergence and reads the final state.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use tokio::task::JoinSet;

use super::administrators::Administrators;
use super::fencing::FenceMonitor;
use super::inspector::Inspector;
use super::operator::Evictor;
use super::request::Request;
use super::runtimes::Runtimes;
use super::tenants::Tenants;
use super::{Findings, Loss, Transport, accuracy, audit, convergence, joined, living, patches, retention};
use crate::primitives::shared::Shared;
use crate::scenario::{Action, Scenario};

/// A server restarts within this time after the last fault.
pub(super) const STARTS_WITHIN: Duration = Duration::from_secs(3);

/// Runs all clients and monitors. The spaces workload needs container runtimes.
pub(crate) async fn clients<R: Transport>(
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    runtimes: Option<Shared<Runtimes>>,
) {
    // Writes held only by permanently dead servers are lost.
    let living = living(&scenario);
    for node in (0..scenario.nodes.len()).filter(|node| !living.contains(node)) {
        findings.get().lose(Loss { node, since: Instant::ZERO, until: Instant::from_micros(u64::MAX) });
    }

    let inspector = Inspector::new(&transport, &scenario, &findings);
    let accuracy = accuracy::watch(transport.clone(), scenario.clone(), findings.clone());
    tokio::select! {
        biased;
        never = operate(transport.clone(), scenario.clone(), findings.clone()) => match never {},
        never = inspector.work() => match never {},
        never = accuracy => match never {},
        () = run_workload(transport, scenario, findings, runtimes) => {}
    }
}

/// Does what faults need from an operator: evictions, the restarts of fenced servers, and force-leaves.
pub(crate) async fn operate<R: Transport>(
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
) -> Infallible {
    let operator = Evictor::new(&transport, &scenario, &findings);
    let watcher = FenceMonitor::new(&transport, &scenario, &findings);
    tokio::select! {
        biased;
        never = operator.work() => never,
        never = watcher.work() => never,
        never = retention::force_leave_overdue(transport, scenario, findings) => never,
    }
}

/// Runs the workloads while the faults last, and audits each once the servers have converged.
async fn run_workload<R: Transport>(
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    runtimes: Option<Shared<Runtimes>>,
) {
    let administrators = scenario.administrators.then(|| Administrators::new(&transport, &scenario, &findings));
    let tenants = match runtimes {
        Some(runtimes) if scenario.tenants => Some(Tenants::new(&transport, &scenario, &findings, &runtimes)),
        Some(_) | None => None,
    };

    let mut requests = JoinSet::new();
    if let Some(administrators) = administrators.clone() {
        requests.spawn(async move { administrators.work().await });
    }
    if let Some(tenants) = tenants.clone() {
        requests.spawn(async move { tenants.work().await });
    }
    start_operations(&transport, &scenario, &findings, &mut requests).await;
    while let Some(asked) = requests.join_next().await {
        joined(asked);
    }

    let quiet = scenario.quiet_at();
    tokio::time::sleep((quiet + STARTS_WITHIN).since(transport.now())).await;
    let settled = convergence::settle(&transport, &scenario, &findings, quiet).await;
    let is_settled = settled.is_ok();
    findings.get().settled = Some(settled);
    if !is_settled {
        return;
    }

    Inspector::new(&transport, &scenario, &findings).audit().await;
    let seen = audit::read_replicas(&transport, &scenario, &findings).await;
    findings.get().seen = seen;
    if let Some(administrators) = administrators {
        administrators.audit().await;
    }
    if let Some(tenants) = tenants {
        tenants.audit().await;
    }
}

/// Starts each operation of the scenario at its time, as a task of `requests`.
async fn start_operations<R: Transport>(
    transport: &R,
    scenario: &Arc<Scenario>,
    findings: &Shared<Findings>,
    requests: &mut JoinSet<()>,
) {
    for (index, operation) in scenario.operations.iter().enumerate() {
        let at = Instant::from_micros(operation.at_us);
        tokio::time::sleep(at.since(transport.now())).await;

        let transport = transport.clone();
        let findings = findings.clone();
        if operation.action == Action::Patch {
            requests.spawn(patches::edit(transport, scenario.clone(), findings, index));
            continue;
        }

        let node = operation.node;
        let request = Request::from_operation(operation);
        findings.get().record_request(index, transport.now());
        requests.spawn(async move {
            if let Ok(answer) = request.ask(&transport, node).await {
                findings.get().record_reply(index, transport.now(), answer);
            }
        });
    }
}
