//! Checks that no member is declared failed during a fault-free period.
//!
//! The *site* gives access to the machines and the clock of the run, simulated or real.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;

use super::request::body;
use super::status::alive;
use super::{Findings, STARTS_WITHIN, SharedSite, at_ms};
use crate::checker::{ACCURACY_GRACE, Invariant, LOSS_ENVELOPE};
use crate::primitives::shared::Shared;
use crate::scenario::{FaultKind, RESTART_AFTER, Scenario};

/// The final poll starts this long before the next fault.
const ASK_BEFORE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Checks each fault-free period of the scenario in turn.
pub(crate) async fn watch(site: SharedSite, scenario: Arc<Scenario>, findings: Shared<Findings>) -> Infallible {
    for [from, until] in calm_periods(&scenario) {
        tokio::time::sleep(from.since(site.now())).await;
        check_period(&site, scenario.nodes.len(), from, until, &findings).await;
    }
    std::future::pending().await
}

/// Compares the failures in each server's timeline near the start and near the end of the period.
async fn check_period(site: &SharedSite, nodes: usize, from: Instant, until: Instant, findings: &Shared<Findings>) {
    while site.now() < until && !all_see_all(site, nodes).await {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let mut before = Vec::new();
    for node in 0..nodes {
        before.push(failures(site, node).await);
    }

    tokio::time::sleep(until.since(site.now() + ASK_BEFORE)).await;
    for (node, before) in before.into_iter().enumerate() {
        let after = failures(site, node).await;
        // A late response may include real failures.
        if site.now() >= until {
            continue;
        }

        let Some((before, after)) = before.zip(after) else { continue };
        for failure in after.difference(&before) {
            let detail = format!("declared {failure}, with no fault since {from}");
            findings.lock().violation(Invariant::MembershipAccurate, site.now(), node, detail);
        }
    }
}

/// The start and the end of each fault-free period. A period starts only after a grace period for the recovery.
fn calm_periods(scenario: &Scenario) -> Vec<[Instant; 2]> {
    if scenario.network.loss_per_mille_most() > LOSS_ENVELOPE {
        return Vec::new();
    }

    let mut healthy_since = Instant::ZERO;
    let mut periods = Vec::new();
    for [begins, ends] in faulty_periods(scenario) {
        let from = healthy_since + RESTART_AFTER + ACCURACY_GRACE;
        if from + ASK_BEFORE < begins {
            periods.push([from, begins]);
        }
        healthy_since = healthy_since.max(ends);
    }
    periods
}

/// The periods in which a server has a fault or has yet to start, sorted by their starts.
fn faulty_periods(scenario: &Scenario) -> Vec<[Instant; 2]> {
    let mut faulty: Vec<_> = scenario.nodes.iter().map(|node| [Instant::ZERO, at_ms(node.start_at_ms)]).collect();
    for fault in &scenario.faults {
        let down_ms = if let FaultKind::Restore { down_ms, .. } = fault.kind { down_ms } else { 0 };
        // Latent corruption can stop a server at any later time.
        let lasts_ms = match fault.for_ms {
            Some(for_ms) if fault.kind.damages().is_none() => for_ms + down_ms,
            Some(_) | None => u64::MAX,
        };
        faulty.extend(fault.begins_at_ms().map(|begins_ms| [begins_ms, begins_ms.saturating_add(lasts_ms)].map(at_ms)));
    }

    // An empty period at the earliest end of the run closes the last fault-free one.
    faulty.push([scenario.quiet_at() + STARTS_WITHIN; 2]);
    faulty.sort_unstable();
    faulty
}

/// Whether every server lists every member as alive.
async fn all_see_all(site: &SharedSite, nodes: usize) -> bool {
    for node in 0..nodes {
        let members = body(site, node, "/api/cluster?status=alive").await;
        if members.and_then(|members| alive(&members)).is_none_or(|alive| alive.len() != nodes) {
            return false;
        }
    }
    true
}

/// The failures in a server's timeline, except members first seen as failed.
async fn failures(site: &SharedSite, node: usize) -> Option<BTreeSet<String>> {
    let timeline = body(site, node, "/api/cluster/timeline").await?;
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
            calm_periods(&scenario).into_iter().map(|calm| calm.map(|at| at.as_micros() / 1_000)).collect()
        };
        assert_eq!(calms_ms(TWICE), [[7_500, 20_000], [39_500, 42_000], [49_500, 93_000]]);
        let for_ever = TWICE.replace("for_ms = 5000", "");
        let damaged = TWICE.replace("'crash'", "'bit_rot'").replace("power = false", "bits = 1");
        assert_eq!([calms_ms(&for_ever), calms_ms(&damaged)], [[[7_500, 20_000]], [[7_500, 20_000]]]);
        assert!(calms_ms(&TWICE.replace("nodes = [", "network = { loss_per_mille = 21 }\nnodes = [")).is_empty());
    }
}
