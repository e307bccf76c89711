//! Polls server status to check zone entitlement, queue limits and drop counters.
//!
//! The *site* gives access to the machines and the clock of the run, simulated or real.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use super::request::{Answer, Request, body};
use super::status::scopes;
use super::{Findings, SharedSite, living};
use crate::checker::Invariant;
use crate::checker::queues::{must_drain, queue_max};
use crate::primitives::shared::Shared;
use crate::scenario::Scenario;

const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(1);
/// After convergence, each queue must be empty in one of this many polls.
const POLLS: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Honest peers never cause these drops.
const INEXCUSABLE: [(&str, Invariant); 2] = [
    // Sealed streams cannot be corrupted.
    ("malformed frame", Invariant::HonestAccepted),
    ("changes not held here", Invariant::ScopeEntitlement),
];

/// Checks what the servers say about themselves.
pub(crate) struct Inspector {
    site: SharedSite,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
}

/// One entry of `queues` in a server's status.
#[derive(Clone, Debug, PartialEq, Deserialize)]
struct Queue {
    name: String,
    depth: usize,
    limit: usize,
}

impl Inspector {
    pub(crate) fn new(site: &SharedSite, scenario: &Arc<Scenario>, findings: &Shared<Findings>) -> Self {
        Self { site: site.clone(), scenario: scenario.clone(), findings: findings.clone() }
    }

    /// Polls all servers throughout the run, and ends the run if a status shows a violation.
    pub(crate) async fn work(&self) -> Infallible {
        loop {
            for node in 0..self.scenario.nodes.len() {
                let status = tokio::time::timeout(TIMEOUT, self.status(node)).await.ok().flatten();
                let zone = &self.scenario.nodes[node].zone;
                if let Some((invariant, detail)) = status.and_then(|status| violation_in(zone, &status)) {
                    self.findings.lock().end_with(invariant, self.site.now(), node, detail);
                }
            }
            tokio::time::sleep(STATUS_INTERVAL).await;
        }
    }

    /// Checks the counters and the queues once the servers have converged.
    pub(crate) async fn audit(&self) {
        for node in living(&self.scenario) {
            self.check_drops(node).await;
            // Queues stay busy while faults remain outside the core.
            if self.scenario.core.is_empty() {
                self.check_queues(node).await;
            }
        }
    }

    fn violation(&self, invariant: Invariant, node: usize, detail: String) {
        self.findings.lock().violation(invariant, self.site.now(), node, detail);
    }

    async fn status(&self, node: usize) -> Option<Value> {
        body(&self.site, node, "/api/cluster/status").await
    }

    async fn check_drops(&self, node: usize) {
        let metrics = match Request::get("/metrics").ask(&self.site, node).await {
            Ok(Answer { status: 200, body: Value::String(metrics), .. }) => metrics,
            Ok(Answer { status, body, .. }) => {
                return self.violation(Invariant::Answered, node, format!("answers /metrics with {status} {body}"));
            }
            Err(error) => {
                return self.violation(Invariant::Answered, node, format!("does not answer /metrics: {error}"));
            }
        };

        for (reason, invariant) in INEXCUSABLE {
            match drops(&metrics, reason) {
                Some(0) => {}
                Some(count) => self.violation(invariant, node, format!("it dropped {count} times: {reason}")),
                None => self.violation(invariant, node, format!("malformed metrics: {metrics:?}")),
            }
        }
    }

    /// Reports the queues that should drain, and that no poll has found empty.
    async fn check_queues(&self, node: usize) {
        // The depth of each queue that has held entries in all polls so far.
        let mut left: Option<BTreeMap<String, usize>> = None;
        for _ in 0..POLLS {
            let Some(status) = self.status(node).await else { return };
            if status["disk_full"] != false {
                return;
            }

            let held = queues(&status).into_iter().flatten().filter(|queue| queue.depth > 0 && must_drain(&queue.name));
            let was_held = |queue: &Queue| left.as_ref().is_none_or(|left| left.contains_key(&queue.name));
            let held: BTreeMap<_, _> = held.filter(was_held).map(|queue| (queue.name, queue.depth)).collect();
            if held.is_empty() {
                return;
            }

            left = Some(held);
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        for (name, depth) in left.into_iter().flatten() {
            self.violation(Invariant::QueuesBounded, node, format!("{name} holds {depth} while idle"));
        }
    }
}

/// Looks for documents of another zone, and for a queue above its limit.
fn violation_in(zone: &str, status: &Value) -> Option<(Invariant, String)> {
    let is_foreign = |scope: &&String| scope.strip_prefix("zone:").is_some_and(|other| other != zone);
    if let Some(foreign) = scopes(status)?.keys().find(is_foreign) {
        return Some((Invariant::ScopeEntitlement, format!("it is in zone {zone} and holds documents of {foreign}")));
    }

    let too_much = |queue: &Queue| queue.depth > queue_max(&queue.name, queue.limit);
    let Queue { name, depth, limit } = queues(status)?.into_iter().find(too_much)?;
    Some((Invariant::QueuesBounded, format!("{name} holds {depth} of at most {limit}")))
}

fn queues(status: &Value) -> Option<Vec<Queue>> {
    Vec::deserialize(&status["queues"]).ok()
}

/// The counter of drops for this reason. Returns `None` if the metrics are missing or malformed.
fn drops(metrics: &str, reason: &str) -> Option<u64> {
    let mut counters = metrics.lines().filter(|line| line.starts_with("knot_")).peekable();
    counters.peek()?;

    let label = format!("knot_drops_total{{reason=\"{reason}\"}}");
    let Some(line) = counters.find(|line| line.starts_with(&label)) else { return Some(0) };
    line.rsplit(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn foreign_zones_and_overfull_queues_are_violations() {
        let broken = |scope: &str, depth: usize| {
            let scope = json!({ "scope": scope, "documents": 1, "deleted": 0 });
            let queue = json!({ "name": "orphans", "depth": depth, "limit": 2 });
            violation_in("gb", &json!({ "scopes": [scope], "queues": [queue] })).map(|(invariant, _)| invariant)
        };
        assert_eq!([broken("global", 2), broken("zone:gb", 0)], [None; 2]);
        assert_eq!(broken("zone:us", 0), Some(Invariant::ScopeEntitlement));
        assert_eq!(broken("global", 3), Some(Invariant::QueuesBounded));
    }

    #[test]
    fn missing_metrics_do_not_count_as_zero() {
        let metrics = "# TYPE knot_drops counter\nknot_drops_total{reason=\"malformed frame\"} 3\nknot_edits_total 1\n";
        assert_eq!(drops(metrics, "malformed frame"), Some(3));
        assert_eq!(drops(metrics, "changes not held here"), Some(0));
        for unread in ["", "# EOF", "knot_drops_total{reason=\"malformed frame\"} many"] {
            assert_eq!(drops(unread, "malformed frame"), None, "{unread}");
        }
    }
}
