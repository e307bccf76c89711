//! Whole servers with a short retention, seen over HTTP.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::{Value, json};

use super::archive::Served;
use super::clients::shown;
use super::patches::Observation;
use super::request::{Request, body};
use super::{Findings, Transport, living};
use crate::checker::phantom::written_fields;
use crate::checker::{Invariant, Referee};
use crate::models::ledger::{Outcome, Write};
use crate::primitives::shared::Shared;
use crate::scenario::{Action, Scenario};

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
    while let Some(after_ms) = scenario.bounds.force_leave_after_ms.filter(|_| transport.now() < scenario.quiet_at()) {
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

/// Returns how many members may have been force-left.
async fn force_leave<R: Transport>(transport: &R, node: usize, history: &Value) -> u64 {
    let mut count = 0;
    for gone in rows(&history["held_back_by"]).filter(|member| member["state"] != "alive") {
        let answer = Request::json("DELETE", "/api/cluster", &json!({ "id": gone["id"] })).ask(transport, node).await;
        count += u64::from(!answer.is_ok_and(|answer| (400..500).contains(&answer.status)));
    }
    count
}

/// Force-leaves the members that never return. Fails while a server has tombstones or pending edits.
pub(super) async fn expired<R: Transport>(transport: &R, scenario: &Scenario) -> Result<Expired, String> {
    let (mut expired, mut with_tombstones) = (Expired::default(), None);
    for node in living(scenario) {
        let get = async |path: &str| body(transport, node, path).await.ok_or(format!("n{node} does not answer {path}"));
        let status = get("/api/cluster/status").await?;
        let history = &status["history"];
        force_leave(transport, node, history).await;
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
        let made = referee.facts.ledger.writes_to(target).filter(|write| write.may_show_in(target));
        let mut writes: Vec<&Write> = made.collect();
        writes.sort_by_key(|write| write.asked);
        let Some(last) = writes.pop().filter(|last| last.operation.action == Action::Delete) else { continue };
        let is_seen = |write: &&Write| {
            let is_earlier = matches!(write.outcome, Outcome::Acknowledged { at, .. } if at < last.asked);
            is_earlier && write.operation.node == last.operation.node
        };
        let is_disk_kept = findings.losses.iter().all(|loss| loss.node != last.operation.node);
        let is_final =
            matches!(last.outcome, Outcome::Acknowledged { .. }) && is_disk_kept && writes.iter().all(is_seen);
        if is_final && let Some((node, _)) = replicas.iter().find(|(_, seen)| seen.value.is_some()) {
            referee.at(end).report(Invariant::DeletedStaysDeleted, *node, || format!("{} is back", target.id()));
        }
    }
}

/// Every read and every final state equals the result of all changes.
pub(super) fn check_full_histories(scenario: &Scenario, findings: &mut Findings, referee: &mut Referee, end: Instant) {
    let Some(archive) = findings.archive.take() else { return };
    let reads = findings.answers.iter().filter_map(|(index, (_, reply))| {
        let operation = &scenario.operations[*index];
        let (at, answer) = reply.as_ref().filter(|_| operation.action == Action::Read)?;
        Some((operation.node, &operation.target, *at, shown(answer.clone()).ok()?))
    });
    let mut reads: Vec<_> = reads.collect();
    for (target, replicas) in &findings.seen {
        reads.extend(replicas.iter().map(|(node, seen)| (*node, target, end, seen.clone())));
    }
    let reads =
        reads.iter().map(|&(node, target, at, ref seen)| Served { node, target, at, seen, has_conflicts: false });
    archive.check(findings.observations.iter().map(Observation::served).chain(reads), referee);
}

pub(crate) fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
