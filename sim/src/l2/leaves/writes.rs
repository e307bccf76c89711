//! Clients on all machines. Each write adds a unique field. Notes only grow; jobs are created once and often deleted.

use std::sync::Arc;

use knot_engine::documents::Edit;
use knot_engine::{EditRequest, EtagMatch, Instant};
use serde_json::json;
use tokio::task::JoinSet;

use super::Cluster;
use super::faults::{AWAY, CALM_MS, LEAVES, LEAVES_START_MS, SERVERS};
use crate::checker::{Invariant, written_fields};
use crate::draw::Draw;
use crate::l2::cluster::is_success;
use crate::scenario::Target;
use crate::servers::{Request, joined, path};
use crate::workload::field;

const WRITE_INTERVAL_MS: usize = 250;
const NOTES: usize = 3;
/// More than any run keeps.
const VERSIONS: u32 = 12;
/// The cluster deletes these jobs while a leaf is away. That leaf edits the first, and is the only author of the second.
const EXPIRING: [&str; 2] = ["edited", "untouched"];

/// A write that may have been applied.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) id: u32,
    pub(super) node: usize,
    pub(super) target: Target,
    /// For a delete, the writes that it saw.
    pub(super) deletes: Option<Vec<u32>>,
    pub(super) asked: Instant,
    pub(super) acknowledged: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Merge,
    /// Only if the document exists.
    Update,
    Delete,
}

pub(super) async fn write(cluster: &Arc<Cluster>) -> Vec<Attempt> {
    let mut draw = Draw::new(cluster.scenario.seed, "leaf writes");
    let (mut requests, mut jobs) = (JoinSet::new(), 0);
    for (id, at_ms) in (0..).zip((LEAVES_START_MS..cluster.scenario.quiet_at_ms).step_by(WRITE_INTERVAL_MS)) {
        cluster.sleep_until_ms(at_ms).await;
        let node = if draw.chance(650) { LEAVES.start + draw.index(LEAVES.len()) } else { draw.index(SERVERS.end) };
        let job = |number: usize| target("jobs", &format!("j{number}"));
        let (step, target) = match draw.index(10) {
            _ if at_ms % 5_000 == 0 && CALM_MS.contains(&at_ms) => {
                requests.spawn(attempt(cluster.clone(), (id, AWAY), Step::Update, target("jobs", EXPIRING[0])));
                continue;
            }
            0 | 1 => {
                jobs += 1;
                (Step::Merge, job(jobs))
            }
            2 | 3 => (Step::Update, job(draw.index(jobs + 1))),
            4..=6 => (Step::Delete, job(draw.index(jobs + 1))),
            _ => (Step::Merge, target("notes", &format!("k{}", draw.index(NOTES)))),
        };
        requests.spawn(attempt(cluster.clone(), (id, node), step, target));
    }
    let mut attempts = Vec::new();
    while let Some(request) = requests.join_next().await {
        attempts.extend(joined(request));
    }
    attempts
}

async fn attempt(cluster: Arc<Cluster>, (id, node): (u32, usize), step: Step, target: Target) -> Option<Attempt> {
    let mut request = EditRequest::new(target.id(), Edit::MergePatch(json!({ field(id): id })));
    let mut deletes = None;
    match step {
        Step::Merge => {}
        Step::Update => request.precondition.if_match = Some(EtagMatch::Any),
        Step::Delete => {
            let read = cluster.ask(node, &Request::get(&path(&target))).await.filter(is_success)?;
            request.precondition.if_match = Some(EtagMatch::OneOf(vec![read.etag?.trim_matches('"').parse().ok()?]));
            (request.edit, deletes) = (Edit::Delete, Some(written_fields(&read.body)));
        }
    }
    let asked = cluster.now();
    let acknowledged = match cluster.ask(node, &Request::edit(&target, request)).await.map(|answer| answer.status) {
        Some(200..300) => Some(cluster.now()),
        Some(400..500 | 507) => return None,
        _ => None,
    };
    Some(Attempt { id, node, target, deletes, asked, acknowledged })
}

/// Checks that the servers trim and purge what the absent leaf has not seen. Returns the jobs that must stay deleted.
pub(super) async fn expire(cluster: &Cluster) -> Result<Vec<Target>, String> {
    let (jobs, versions) = (EXPIRING.map(|key| target("jobs", key)), target("notes", "versions"));
    cluster.sleep_until_ms(LEAVES_START_MS + 500).await;
    for (node, target) in [(0, &versions), (0, &jobs[0]), (AWAY, &jobs[1])] {
        cluster.until(node, &Request::json("PUT", &path(target), &json!({ "version": 0 })), is_success).await?;
    }
    cluster.sleep_until_ms(CALM_MS.start).await;
    for job in &jobs {
        cluster.send("DELETE", &path(job), json!({})).await?;
    }
    for version in 1..=VERSIONS {
        cluster.send("PUT", &path(&versions), json!({ "version": version })).await?;
    }
    if cluster.scenario.bounds.history_ms.is_none() {
        return Ok(jobs[1..].into());
    }
    cluster.sleep_until_ms(CALM_MS.end - 1_000).await;
    for server in SERVERS {
        let start = cluster.get(server, &format!("{}/history", path(&versions))).await?["start"].as_u64();
        let status = cluster.ask(server, &Request::get(&path(&jobs[1]))).await.map(|answer| answer.status);
        if start <= Some(1) || status != Some(404) {
            let detail =
                format!("while a leaf is away, history starts at {start:?} and a deleted job gives {status:?}");
            cluster.violation(Invariant::HistoryBounded, server, detail);
            return Ok(jobs[1..].into());
        }
    }
    Ok(jobs.into())
}

pub(super) fn target(collection: &str, key: &str) -> Target {
    Target { zone: None, collection: collection.to_owned(), key: key.to_owned() }
}
