//! Waits until the servers agree on their members and on the digests of their scopes.
//!
//! A scenario's client requests, its *operations*, can name any collection. So this module compares the digests of
//! whole scopes, instead of listing known collections.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;

use crate::checker::phantom::written_fields;
use crate::checker::settle_bound;
use crate::harness::status::{Scopes, alive, scopes};
use crate::harness::{Request, force_leave, give_up_lost_writes, living, rows};
use crate::scenario::Scenario;
use crate::swarm::clients::{Client, reads};
use crate::swarm::history::operations::Expired;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The operator waits this long for a witness of a damaged server.
const WITNESS_AWAITED_FOR: Duration = Duration::from_secs(30);

/// Polls the servers until they have converged. Returns the time since `quiet`, when faults and writes
/// ended, or else the difference that remains at the deadline.
pub(super) async fn settle(client: &Client, quiet: Instant) -> Result<Duration, String> {
    let scenario = &client.swarm.scenario;
    let deadline = quiet + settle_bound(scenario.nodes.len());
    while let Err(difference) = check_settled(client).await {
        if client.now() >= deadline {
            return Err(difference);
        }
        if client.now() >= quiet + WITNESS_AWAITED_FOR {
            dismiss_doubts_without_witness(client).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(client.now().since(quiet))
}

/// Fails unless the servers agree. With a retention, they must also have finished their purges and replays.
async fn check_settled(client: &Client) -> Result<(), String> {
    let scenario = &client.swarm.scenario;
    compare_servers(client).await?;
    for node in damaged_servers(scenario) {
        give_up_lost_writes(&client.site, node).await;
    }

    if scenario.bounds.history_ms.is_none() {
        return Ok(());
    }

    let expired = finish_retention(client).await?;
    client.history.lock().operations.expired = Some(expired);

    // A server may have replayed edits meanwhile.
    compare_servers(client).await
}

/// Accepts the losses of a damaged server if all its peers have lost data too. None of them may then be a
/// witness, and the server withholds its documents from them until an operator does this.
async fn dismiss_doubts_without_witness(client: &Client) {
    let scenario = &client.swarm.scenario;
    let has_lost_data =
        |node: usize| scenario.faults.iter().any(|fault| fault.may_lose_data() && fault.kind.nodes().contains(&node));
    if !living(scenario).into_iter().all(has_lost_data) {
        return;
    }

    for node in damaged_servers(scenario) {
        let Ok(entries) = client.get(node, "/api/cluster/damaged").await else { continue };
        for entry in rows(&entries["data"]) {
            // The server refuses while it is healing, and the next poll repeats the request.
            let path = format!("/api/cluster/damaged/{}", entry["number"]);
            let _ = client.ask(node, &Request::empty("DELETE", &path)).await;
        }
    }
}

fn damaged_servers(scenario: &Scenario) -> Vec<usize> {
    let is_damaged = |node: &usize| scenario.faults.iter().any(|fault| fault.kind.damages() == Some(*node));
    living(scenario).into_iter().filter(is_damaged).collect()
}

/// Fails with the first difference between the members or the scopes of the servers.
async fn compare_servers(client: &Client) -> Result<(), String> {
    let scenario = &client.swarm.scenario;
    let living = living(scenario);
    let names: BTreeSet<&str> = living.iter().map(|node| scenario.nodes[*node].name.as_str()).collect();

    let mut views = Vec::new();
    for node in living {
        let name = scenario.nodes[node].name.as_str();
        let view = cluster_view(client, node).await.map_err(|why| format!("{name} {why}"))?;

        // If the scenario names a core, only the faults of those servers end. The others may have any status.
        let alive: BTreeSet<&str> = view.alive.iter().map(String::as_str).collect();
        let has_right_members = if scenario.core.is_empty() { alive == names } else { names.is_subset(&alive) };
        if !has_right_members {
            return Err(format!("{name} sees {alive:?} alive"));
        }
        views.push((node, view.scopes));
    }

    let labels: BTreeSet<&String> = views.iter().flat_map(|(_, scopes)| scopes.keys()).collect();
    for label in labels {
        compare_scope(scenario, &views, label)?;
    }
    Ok(())
}

/// Compares one scope on all servers that should hold it.
fn compare_scope(scenario: &Scenario, views: &[(usize, Scopes)], label: &str) -> Result<(), String> {
    let zone = label.strip_prefix("zone:");
    let holders = views.iter().filter(|(node, _)| zone.is_none_or(|zone| scenario.nodes[*node].zone == zone));
    let mut held = holders.map(|(node, scopes)| (&scenario.nodes[*node].name, scopes.get(label)));

    let Some((first, known)) = held.next() else { return Ok(()) };
    let Some((name, other)) = held.find(|(_, other)| *other != known) else { return Ok(()) };

    let describe = |scope: Option<&Value>| scope.map_or_else(|| format!("nothing in {label}"), Value::to_string);
    Err(format!("{name} has {} and {first} has {}", describe(other), describe(known)))
}

/// What one server says about the cluster.
#[derive(Debug, PartialEq)]
struct ClusterView {
    alive: Vec<String>,
    scopes: Scopes,
}

async fn cluster_view(client: &Client, node: usize) -> Result<ClusterView, String> {
    let members = client.get(node, "/api/cluster?status=alive").await?;
    let status = client.get(node, "/api/cluster/status").await?;

    let without = |what: &str, body: &Value| format!("response lacks {what}: {body}");
    Ok(ClusterView {
        alive: alive(&members).ok_or_else(|| without("the names of members", &members))?,
        scopes: scopes(&status).ok_or_else(|| without("scopes", &status))?,
    })
}

/// Force-leaves the members that never return, because trims and purges wait for them. Fails while a server has
/// tombstones, or late edits that await their replay.
///
/// Returns how much the servers have trimmed and purged, and the fields of the edits that they could not replay.
async fn finish_retention(client: &Client) -> Result<Expired, String> {
    let scenario = &client.swarm.scenario;
    let mut expired = Expired::default();
    let mut tombstone_error = None;
    for node in living(scenario) {
        let status = client.get(node, "/api/cluster/status").await?;
        let history = &status["history"];
        force_leave(&client.site, node, history).await;

        // This error waits until the end, so that all servers get their force-leaves.
        if rows(&status["scopes"]).any(|scope| scope["deleted"] != 0) {
            tombstone_error = Some(format!("n{node} still has tombstones: {history}"));
        }
        expired.changes += history["trimmed_changes"].as_u64().unwrap_or_default();
        expired.tombstones += history["purged_documents"].as_u64().unwrap_or_default();

        for entry in reads::unplaced(client, node).await? {
            if entry["reason"] == "pending" {
                return Err(format!("n{node} still has pending edits: {entry}"));
            }
            let entry = client.get(node, &format!("/api/cluster/unplaced/{}", entry["number"])).await?;
            expired.unplaced.extend(written_fields(&entry["value"]));
        }
    }
    tombstone_error.map_or(Ok(expired), Err)
}
