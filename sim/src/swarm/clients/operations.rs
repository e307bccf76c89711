//! The workload of a plain scenario, which is one without the table `[swarm]`: the same `operations` as at level 1.

mod audit;
mod convergence;
mod patches;

use knot_engine::Instant;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Client;
use crate::harness::{Inspector, Request, STARTS_WITHIN, joined};
use crate::scenario::Action;

/// Starts each operation at its time. Returns once all have ended.
pub(super) async fn send_all(client: &Client) {
    let mut requests = JoinSet::new();
    for (index, operation) in client.swarm.scenario.operations.iter().enumerate() {
        sleep(Instant::from_micros(operation.at_us).since(client.now())).await;

        let client = client.clone();
        if operation.action == Action::Patch {
            requests.spawn(patches::edit(client, index));
            continue;
        }

        let node = operation.node;
        let request = Request::from_operation(operation);
        client.history.lock().operations.record_request(index, client.now());
        requests.spawn(async move {
            if let Ok(answer) = client.ask(node, &request).await {
                client.history.lock().operations.record_reply(index, client.now(), answer);
            }
        });
    }

    while let Some(request) = requests.join_next().await {
        joined(request);
    }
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
