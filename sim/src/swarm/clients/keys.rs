//! The operator rotates the cluster key, and tests which servers still exchange data.
//!
//! Each step changes one server, whatever keys the others have. So a scenario can also leave a server behind.

use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;

use super::Client;
use crate::harness::site::{KeyStage, Order};
use crate::harness::{Request, joined};
use crate::swarm::history::keys::{KeyChange, Probe};
use crate::swarm::scenario::Step;

/// How long a probe has to spread. It covers a push, and in most runs a repair.
const PROBE_WAIT: Duration = Duration::from_secs(2);

pub(super) async fn change(client: &Client, step: &Step) {
    if let Some(stage) = step.action.key_stage() {
        set_keys(client, step.node, stage, step.restart).await;
    }
}

/// After the faults: gives the latest keys to each server that cannot reach the others without them. The rotation may
/// stay incomplete.
pub(super) async fn catch_up(client: &Client) {
    let Some(latest) = client.history.lock().rotation.changes.iter().map(|change| change.stage).max() else { return };
    for node in client.swarm.servers() {
        if !current_stage(client, node).suits(latest) {
            set_keys(client, node, latest, false).await;
        }
    }
}

fn current_stage(client: &Client, node: usize) -> KeyStage {
    *client.history.lock().rotation.stages(node, client.now(), client.now()).end()
}

/// Moves a server on to this stage, unless it has come that far already.
async fn set_keys(client: &Client, node: usize, stage: KeyStage, restart: bool) {
    if stage <= current_stage(client, node) {
        return;
    }

    let index = {
        let changes = &mut client.history.lock().rotation.changes;
        changes.push(KeyChange { node, stage, restart, began: client.now(), ended: None });
        changes.len() - 1
    };
    if client.carry_out(Order::SetKeys { node, stage, restart }).await {
        client.history.lock().rotation.changes[index].ended = Some(client.now());
    }
}

/// Writes a document that no leaf syncs, and then reads it on the other servers. `id` is the step's index.
pub(super) async fn probe(client: &Client, id: usize, step: &Step) {
    let author = step.node;
    let path = format!("/api/documents/probes/p{id}");
    let sent = client.now();
    if client.send(author, &Request::json("PUT", &path, &json!({}))).await.is_err() {
        return;
    }
    tokio::time::sleep(PROBE_WAIT).await;

    let mut reads = JoinSet::new();
    for reader in client.swarm.servers().filter(|reader| *reader != author) {
        let client = client.clone();
        let request = Request::get(&path);
        reads.spawn(async move {
            let status = client.ask(reader, &request).await.ok()?.status;
            let probe = Probe { author, reader, sent, answered: client.now(), has_arrived: status == 200 };
            matches!(status, 200 | 404).then_some(probe)
        });
    }
    while let Some(read) = reads.join_next().await {
        client.history.lock().rotation.probes.extend(joined(read));
    }
}
