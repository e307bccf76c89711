//! Checks that no member is declared failed during a fault-free period.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;

use super::clients::{STARTS_WITHIN, alive};
use super::request::body;
use super::{Findings, Transport};
use crate::checker::{ACCURACY_GRACE, Invariant, LOSS_ENVELOPE};
use crate::primitives::shared::Shared;
use crate::scenario::{FaultKind, RESTART_AFTER, Scenario};

/// The final poll starts this long before the next fault.
const ASK_BEFORE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn watch<R: Transport>(
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
) -> Infallible {
    let nodes = scenario.nodes.len();
    for [from, until] in calms(&scenario) {
        tokio::time::sleep(from.since(transport.now())).await;
        while transport.now() < until && !all_see_all(&transport, nodes).await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut before = Vec::new();
        for node in 0..nodes {
            before.push(failures(&transport, node).await);
        }
        tokio::time::sleep(until.since(transport.now() + ASK_BEFORE)).await;
        for (node, before) in before.into_iter().enumerate() {
            let after = failures(&transport, node).await;
            // A late response may include real failures.
            let (Some(before), Some(after)) = (before, after.filter(|_| transport.now() < until)) else { continue };
            for failure in after.difference(&before) {
                let detail = format!("declared {failure}, with no fault since {from}");
                findings.get().violation(Invariant::MembershipAccurate, transport.now(), node, detail);
            }
        }
    }
    std::future::pending().await
}

/// Fault-free intervals, less a grace period.
fn calms(scenario: &Scenario) -> Vec<[Instant; 2]> {
    if scenario.network.loss_per_mille_most() > LOSS_ENVELOPE {
        return Vec::new();
    }
    let at_ms = |at_ms: u64| Instant::from_micros(at_ms.saturating_mul(1_000));
    let mut faulty: Vec<_> = scenario.nodes.iter().map(|node| [Instant::ZERO, at_ms(node.start_at_ms)]).collect();
    for fault in &scenario.faults {
        let down_ms = if let FaultKind::Restore { down_ms, .. } = fault.kind { down_ms } else { 0 };
        // Latent corruption can stop a server at any later time.
        let damages = fault.kind.damages().is_some();
        let lasts_ms = fault.for_ms.filter(|_| !damages).map_or(u64::MAX, |for_ms| for_ms + down_ms);
        faulty.extend(fault.begins_at_ms().map(|begins_ms| [begins_ms, begins_ms.saturating_add(lasts_ms)].map(at_ms)));
    }
    // The earliest end of the run.
    faulty.push([scenario.quiet_at() + STARTS_WITHIN; 2]);
    faulty.sort_unstable();
    let mut healthy_since = Instant::ZERO;
    let mut calms = Vec::new();
    for [begins, ends] in faulty {
        calms.push([healthy_since + RESTART_AFTER + ACCURACY_GRACE, begins]);
        healthy_since = healthy_since.max(ends);
    }
    calms.retain(|[from, until]| *from + ASK_BEFORE < *until);
    calms
}

async fn all_see_all<R: Transport>(transport: &R, nodes: usize) -> bool {
    for node in 0..nodes {
        let members = body(transport, node, "/api/cluster?status=alive").await;
        if members.and_then(|members| alive(&members)).is_none_or(|alive| alive.len() != nodes) {
            return false;
        }
    }
    true
}

/// The failures in a server's timeline, except members first seen as failed.
async fn failures<R: Transport>(transport: &R, node: usize) -> Option<BTreeSet<String>> {
    let timeline = body(transport, node, "/api/cluster/timeline").await?;
    let steps = timeline["data"].as_array()?.iter();
    let failed = steps.filter(|step| step["to"] == "failed" && !step["from"].is_null());
    Some(
        failed.map(|step| format!("{} failed at {} by its clock: {}", step["name"], step["at"], step["why"])).collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_calm_from_a_while_after_one_fault_until_the_next() {
        const TWICE: &str = "
            format = 1
            quiet_at_ms = 90000
            nodes = [{ name = 'a', zone = 'z' }, { name = 'b', zone = 'z', start_at_ms = 1000 }]
            [[faults]]
            at_ms = 20000
            for_ms = 5000
            kind = 'crash'
            node = 0
            power = false
            [[faults]]
            at_ms = 22000
            for_ms = 1000
            every_ms = 10000
            times = 3
            kind = 'reset'
            node = 1
        ";
        let calms_ms = |text: &str| -> Vec<[u64; 2]> {
            let scenario = Scenario::from_toml(text).unwrap();
            calms(&scenario).into_iter().map(|calm| calm.map(|at| at.as_micros() / 1_000)).collect()
        };
        assert_eq!(calms_ms(TWICE), [[7_500, 20_000], [39_500, 42_000], [49_500, 93_000]]);
        let for_ever = TWICE.replace("for_ms = 5000", "");
        let damaged = TWICE.replace("'crash'", "'bit_rot'").replace("power = false", "bits = 1");
        assert_eq!([calms_ms(&for_ever), calms_ms(&damaged)], [[[7_500, 20_000]], [[7_500, 20_000]]]);
        assert!(calms_ms(&TWICE.replace("nodes = [", "network = { loss_per_mille = 21 }\nnodes = [")).is_empty());
    }
}
