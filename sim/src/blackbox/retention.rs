//! What a run with a short retention adds: force-leaves that let the cluster trim, and checks of the trimmed documents.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::{Value, json};

use super::archive::Served;
use super::audit::parse_document;
use super::patches::Observation;
use super::request::{Request, body, rows};
use super::{Findings, Transport, living};
use crate::checker::phantom::written_fields;
use crate::checker::{Invariant, Referee};
use crate::models::ledger::{Outcome, Write};
use crate::primitives::shared::Shared;
use crate::scenario::{Action, Scenario, Target};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What the servers report at the end.
#[derive(Debug, Default)]
pub(super) struct Expired {
    /// Trimmed changes and purged documents, since each server's last start.
    pub(super) changes: u64,
    pub(super) tombstones: u64,
    /// The writes that the values of unplaced edits show.
    pub(super) unplaced: BTreeSet<u32>,
}

/// While faults last, force-leaves the unreachable members that hold trimming back on the first running server.
pub(super) async fn force_leave_overdue<R: Transport>(
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
) -> Infallible {
    let Some(after_ms) = scenario.bounds.force_leave_after_ms else { return std::future::pending().await };

    while transport.now() < scenario.quiet_at() {
        for node in 0..scenario.nodes.len() {
            let status = tokio::time::timeout(POLL_INTERVAL, body(&transport, node, "/api/cluster/status")).await;
            let Ok(Some(status)) = status else { continue };
            if status["history"]["held_back_s"].as_u64() >= Some(after_ms.div_ceil(1_000)) {
                let count = force_leave(&transport, node, &status["history"]).await;
                findings.get().force_leaves += count;
            }
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    std::future::pending().await
}

/// Force-leaves the members that hold trimming back and are not alive. Returns how many requests may have succeeded.
async fn force_leave<R: Transport>(transport: &R, node: usize, history: &Value) -> u64 {
    let mut count = 0;
    for gone in rows(&history["held_back_by"]).filter(|member| member["state"] != "alive") {
        let answer = Request::json("DELETE", "/api/cluster", &json!({ "id": gone["id"] })).ask(transport, node).await;
        let is_refused = answer.is_ok_and(|answer| (400..500).contains(&answer.status));
        if !is_refused {
            count += 1;
        }
    }
    count
}

/// Force-leaves the members that never return. Fails while a server has tombstones or pending edits.
pub(super) async fn expired<R: Transport>(transport: &R, scenario: &Scenario) -> Result<Expired, String> {
    let mut expired = Expired::default();
    let mut with_tombstones = None;
    for node in living(scenario) {
        let get = async |path: &str| body(transport, node, path).await.ok_or(format!("n{node} does not answer {path}"));
        let status = get("/api/cluster/status").await?;
        let history = &status["history"];
        force_leave(transport, node, history).await;

        // This error waits until the end, so that all servers get their force-leaves.
        if rows(&status["scopes"]).any(|scope| scope["deleted"] != 0) {
            with_tombstones = Some(format!("n{node} still has tombstones: {history}"));
        }
        expired.changes += history["trimmed_changes"].as_u64().unwrap_or_default();
        expired.tombstones += history["purged_documents"].as_u64().unwrap_or_default();

        for entry in rows(&get("/api/cluster/unplaced").await?["data"]) {
            if entry["reason"] == "pending" {
                return Err(format!("n{node} still has pending edits: {entry}"));
            }
            let entry = get(&format!("/api/cluster/unplaced/{}", entry["number"])).await?;
            expired.unplaced.extend(written_fields(&entry["value"]));
        }
    }
    with_tombstones.map_or(Ok(expired), Err)
}

/// If one server took all writes of a document and the last was a delete, the document does not exist at the end.
pub(super) fn check_deleted(findings: &Findings, referee: &mut Referee, end: Instant) {
    for (target, replicas) in &findings.seen {
        if ends_with_delete(findings, referee, target)
            && let Some((node, _)) = replicas.iter().find(|(_, seen)| seen.value.is_some())
        {
            referee.at(end).report(Invariant::DeletedStaysDeleted, *node, || format!("{} is back", target.id()));
        }
    }
}

/// Whether the document's last write is an acknowledged delete that has seen all other writes, and that no fault has
/// lost.
fn ends_with_delete(findings: &Findings, referee: &Referee, target: &Target) -> bool {
    let mut writes: Vec<&Write> =
        referee.facts.ledger.writes_to(target).filter(|write| write.may_show_in(target)).collect();
    writes.sort_by_key(|write| write.asked);
    let Some(last) = writes.pop() else { return false };
    if last.operation.action != Action::Delete || !matches!(last.outcome, Outcome::Acknowledged { .. }) {
        return false;
    }

    let node = last.operation.node;
    let has_seen_all = writes.iter().all(|write| {
        write.operation.node == node && matches!(write.outcome, Outcome::Acknowledged { at, .. } if at < last.asked)
    });
    has_seen_all && findings.losses.iter().all(|loss| loss.node != node)
}

/// Every read and every final state equals the result of all changes.
pub(super) fn check_full_histories(scenario: &Scenario, findings: &mut Findings, referee: &mut Referee, end: Instant) {
    let Some(archive) = findings.archive.take() else { return };

    let mut reads = Vec::new();
    for (index, exchange) in &findings.exchanges {
        let operation = &scenario.operations[*index];
        if operation.action == Action::Read
            && let Some((at, answer)) = &exchange.reply
            && let Ok(seen) = parse_document(answer.clone())
        {
            reads.push((operation.node, &operation.target, *at, seen));
        }
    }
    for (target, replicas) in &findings.seen {
        reads.extend(replicas.iter().map(|(node, seen)| (*node, target, end, seen.clone())));
    }

    let reads =
        reads.iter().map(|&(node, target, at, ref seen)| Served { node, target, at, seen, has_conflicts: false });
    archive.check(findings.observations.iter().map(Observation::served).chain(reads), referee);
}
