//! The workload of a plain scenario, which is one without the table `[swarm]`: the same `operations` as at level 1.

mod audit;
mod convergence;
mod patches;

use knot_engine::Instant;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Client;
use crate::harness::{Inspector, Request, STARTS_WITHIN, joined, rows};
use crate::scenario::Action;

/// Starts each operation at its time. Returns once all have ended.
pub(super) async fn send_all(client: &Client) {
    let mut requests = JoinSet::new();
    for (index, operation) in client.swarm.scenario.operations.iter().enumerate() {
        sleep(Instant::from_micros(operation.at_us).since(client.now())).await;
        requests.spawn(send(client.clone(), index));
    }

    while let Some(request) = requests.join_next().await {
        joined(request);
    }
}

async fn send(client: Client, index: usize) {
    let scenario = &client.swarm.scenario;
    let operation = &scenario.operations[index];

    // A write would keep a separately created server in its own cluster, which only level 1 can judge. Faults can delay
    // its join for any time.
    let may_split = scenario.nodes[operation.node].own_cluster && operation.action != Action::Read;
    if may_split && !has_joined(&client, operation.node).await {
        return;
    }
    if operation.action == Action::Patch {
        return patches::edit(client, index).await;
    }

    client.history.lock().operations.record_request(index, client.now());
    if let Ok(answer) = client.ask(operation.node, &Request::from_operation(operation)).await {
        client.history.lock().operations.record_reply(index, client.now(), answer);
    }
}

async fn has_joined(client: &Client, node: usize) -> bool {
    client.get(node, "/api/cluster").await.is_ok_and(|members| rows(&members["data"]).count() > 1)
}

/// Waits for the servers after the faults, and reads the final state. Returns whether they have converged.
pub(super) async fn audit(client: &Client, inspector: &Inspector) -> bool {
    let quiet = client.swarm.scenario.quiet_at();
    sleep((quiet + STARTS_WITHIN).since(client.now())).await;
    let settled = convergence::settle(client, quiet).await;
    let is_settled = settled.is_ok();
    client.history.lock().operations.settled = Some(settled);

    if is_settled {
        inspector.audit().await;
        let seen = audit::read_replicas(client).await;
        client.history.lock().operations.seen = seen;
    }
    is_settled
}
