//! Reads the final state of every document of the operations, on every replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::patches;
use crate::checker::Invariant;
use crate::checker::convergence::Seen;
use crate::harness::{Request, joined, living, path};
use crate::scenario::{Scenario, Target};
use crate::swarm::clients::Client;
use crate::swarm::history::operations::{ChangeGraph, parse_document};

const REQUESTS_AT_ONCE: usize = 64;
const TRIES: u32 = 5;
/// Equal roots do not end the doubts of a damaged server. That takes full syncs, which a small window makes slow.
const TRIES_WHILE_DAMAGED: u32 = 15;
const TRY_EVERY: Duration = Duration::from_secs(1);
/// Part of the error for a document that a server cannot read.
const DAMAGED: &str = "it is damaged on this server";

/// What one server shows of a document.
struct Replica {
    seen: Seen,
    /// The audit reads the history only of the documents that `patch` operations have edited.
    history: Option<ChangeGraph>,
}

/// The document, the server, and the result of reading the one from the other.
type ReplicaRead = (Target, usize, Result<Replica, String>);

/// Reads every document on every replica. After convergence, a failed read is a violation, unless the only
/// copy is damaged.
pub(super) async fn read_replicas(client: &Client) -> BTreeMap<Target, Vec<(usize, Seen)>> {
    let scenario = &client.swarm.scenario;
    let mut reads = start_reads(client);
    let mut seen: BTreeMap<Target, Vec<(usize, Seen)>> = BTreeMap::new();
    while let Some(read) = reads.join_next().await {
        let (target, node, result) = joined(read);
        match result {
            Ok(replica) => {
                // The checkers of histories need all changes, so they cannot judge a trimmed document.
                if let Some(history) = replica.history
                    && scenario.bounds.history_ms.is_none()
                {
                    client.history.lock().operations.histories.entry(target.clone()).or_default().push((node, history));
                }
                seen.entry(target).or_default().push((node, replica.seen));
            }
            Err(why) if why.contains(DAMAGED) && has_lost_only_copy(scenario, &target, node) => {}
            Err(why) => {
                let detail = format!("{} cannot be read, despite retries: {why}", target.id());
                client.findings.lock().violation(Invariant::Answered, client.now(), node, detail);
            }
        }
    }

    // The reads end in any order.
    for replicas in seen.values_mut() {
        replicas.sort_by_key(|(node, _)| *node);
    }
    for replicas in client.history.lock().operations.histories.values_mut() {
        replicas.sort_by_key(|(node, _)| *node);
    }
    seen
}

/// Starts a task for each replica of each document that an operation has named.
fn start_reads(client: &Client) -> JoinSet<ReplicaRead> {
    let scenario = &client.swarm.scenario;
    let target_of = |index: &usize| scenario.operations[*index].target.clone();
    let asked: BTreeSet<Target> = client.history.lock().operations.exchanges.keys().map(target_of).collect();
    let patched: BTreeSet<Target> = client.history.lock().operations.patches.keys().map(target_of).collect();

    let living = living(scenario);
    let permits = Arc::new(Semaphore::new(REQUESTS_AT_ONCE));
    let mut reads = JoinSet::new();
    for target in &asked {
        let with_history = patched.contains(target);
        for &node in living.iter().filter(|node| target.is_held_in(&scenario.nodes[**node].zone)) {
            let permits = permits.clone();
            let target = target.clone();
            let client = client.clone();
            reads.spawn(async move {
                let _permit = permits.acquire().await;
                let result = read_with_retries(&client, node, &target, with_history).await;
                (target, node, result)
            });
        }
    }
    reads
}

/// Whether a fault has corrupted the files of `node`, and no peer can restore `target`. The server must then say that
/// the document is damaged until an operator accepts the loss.
fn has_lost_only_copy(scenario: &Scenario, target: &Target, node: usize) -> bool {
    let is_holder = |other: &usize| target.is_held_in(&scenario.nodes[*other].zone);
    scenario.faults.iter().any(|fault| fault.kind.damages() == Some(node))
        && living(scenario).into_iter().filter(is_holder).eq([node])
}

async fn read_with_retries(
    client: &Client,
    node: usize,
    target: &Target,
    with_history: bool,
) -> Result<Replica, String> {
    let mut tries = 0;
    loop {
        let result = read_once(client, node, target, with_history).await;
        let Err(why) = &result else { return result };

        tries += 1;
        let tries_max = if why.contains(DAMAGED) { TRIES_WHILE_DAMAGED } else { TRIES };
        if tries >= tries_max {
            return result;
        }
        tokio::time::sleep(TRY_EVERY).await;
    }
}

async fn read_once(client: &Client, node: usize, target: &Target, with_history: bool) -> Result<Replica, String> {
    if with_history {
        let seen = patches::read_with_conflicts(client, node, target).await?;
        let history = patches::history(client, node, target).await?;
        return Ok(Replica { seen, history: Some(history) });
    }

    let answer = client.ask(node, &Request::get(&path(target))).await?;
    Ok(Replica { seen: parse_document(answer)?, history: None })
}
