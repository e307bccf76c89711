//! Force-leaves the absent members that keep a cluster with a short retention from trimming its history.
//!
//! The *site* gives access to the machines and the clock of the run, simulated or real.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::request::{Request, body, rows};
use super::{Findings, SharedSite};
use crate::primitives::shared::Shared;
use crate::scenario::Scenario;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// While faults last, force-leaves the unreachable members that hold trimming back on the first running server.
pub(super) async fn force_leave_overdue(
    site: SharedSite,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
) -> Infallible {
    let Some(after_ms) = scenario.bounds.force_leave_after_ms else { std::future::pending::<Infallible>().await };

    while site.now() < scenario.quiet_at() {
        for node in 0..scenario.nodes.len() {
            let status = tokio::time::timeout(POLL_INTERVAL, body(&site, node, "/api/cluster/status")).await;
            let Ok(Some(status)) = status else { continue };
            if status["history"]["held_back_s"].as_u64() >= Some(after_ms.div_ceil(1_000)) {
                let count = force_leave(&site, node, &status["history"]).await;
                findings.lock().force_leaves += count;
            }
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    std::future::pending().await
}

/// Force-leaves the members that hold trimming back and are not alive. Returns how many requests may have succeeded.
pub(crate) async fn force_leave(site: &SharedSite, node: usize, history: &Value) -> u64 {
    let mut count = 0;
    for gone in rows(&history["held_back_by"]).filter(|member| member["state"] != "alive") {
        let answer = Request::json("DELETE", "/api/cluster", &json!({ "id": gone["id"] })).ask(site, node).await;
        let is_refused = answer.is_ok_and(|answer| (400..500).contains(&answer.status));
        if !is_refused {
            count += 1;
        }
    }
    count
}

/// Accepts the loss of the writes that no server can supply, as an operator does after a disk was lost or damaged.
pub(crate) async fn give_up_lost_writes(site: &SharedSite, node: usize) {
    // The server refuses while it is fetching, and the caller's next attempt repeats the request.
    let _ = Request::json("POST", "/api/cluster/give-up", &json!({})).ask(site, node).await;
}
