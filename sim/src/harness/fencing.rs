//! Polls `/readyz` to check that exactly one of two duplicate processes is fenced.
//!
//! A `Clone` fault starts a second process on a copy of a server's data. A *fenced* process has noticed its duplicate,
//! and refuses writes.
//!
//! The *site* gives access to the machines and the clock of the run, simulated or real.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use tokio::task::JoinSet;

use super::request::{Answer, Request};
use super::{Findings, SharedSite, at_ms, joined};
use crate::checker::{FENCED_WITHIN, Invariant, LOSS_ENVELOPE};
use crate::primitives::shared::Shared;
use crate::scenario::{Fault, FaultKind, RESTART_AFTER, Scenario};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout is short, because the monitor compares the responses of one round with each other.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Allows for startup and polling delay.
const SLACK: Duration = Duration::from_secs(3);

/// An interval in which every poll found the process fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fenced {
    pub(crate) node: usize,
    pub(crate) from: Instant,
    pub(crate) until: Instant,
}

/// Polls all servers, if the scenario has a `Clone` fault.
pub(super) struct FenceMonitor {
    site: SharedSite,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    /// The current interval of each server that is fenced now.
    fenced: BTreeMap<usize, Fenced>,
}

impl FenceMonitor {
    pub(super) fn new(site: &SharedSite, scenario: &Arc<Scenario>, findings: &Shared<Findings>) -> Self {
        Self { site: site.clone(), scenario: scenario.clone(), findings: findings.clone(), fenced: BTreeMap::new() }
    }

    pub(super) async fn work(mut self) -> Infallible {
        if !self.scenario.faults.iter().any(|fault| clone_pair(fault).is_some()) {
            std::future::pending::<Infallible>().await;
        }

        loop {
            let answers = self.ask_all().await;
            let now = self.site.now();
            self.check_only_duplicates_fenced(now);
            self.check_one_of_two_fenced(&answers, now);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether each server is fenced; `None` without a response.
    async fn ask_all(&mut self) -> Vec<Option<bool>> {
        let mut requests = JoinSet::new();
        for node in 0..self.scenario.nodes.len() {
            let site = self.site.clone();
            requests.spawn(async move { (node, site.now(), is_fenced(&site, node).await, site.now()) });
        }

        let mut answers = vec![None; self.scenario.nodes.len()];
        while let Some(asked) = requests.join_next().await {
            let (node, asked, is_fenced, answered) = joined(asked);
            if is_fenced == Some(true) {
                self.on_fenced(node, asked, answered);
            } else {
                self.on_not_fenced(node);
            }
            answers[node] = is_fenced;
        }
        answers
    }

    /// Begins or extends the server's interval. It is certain only from the first response to the last request.
    fn on_fenced(&mut self, node: usize, asked: Instant, answered: Instant) {
        // A restart removes the server from `fenced_now`, which ends the previous interval.
        let mut findings = self.findings.lock();
        if findings.fenced_now.insert(node) {
            findings.fenced.extend(self.fenced.remove(&node));
        }

        let fenced = self.fenced.entry(node).or_insert(Fenced { node, from: answered, until: answered });
        fenced.until = fenced.from.max(asked);
    }

    /// Ends the server's interval, if it has one.
    fn on_not_fenced(&mut self, node: usize) {
        let mut findings = self.findings.lock();
        findings.fenced_now.remove(&node);
        findings.fenced.extend(self.fenced.remove(&node));
    }

    fn check_only_duplicates_fenced(&self, now: Instant) {
        for &node in self.fenced.keys() {
            let begun = self.scenario.faults.iter().filter(|fault| at_ms(fault.at_ms) <= now);
            if !begun.filter_map(clone_pair).any(|pair| pair.contains(&node)) {
                self.violation(Invariant::NotFenced, node, "fenced without a duplicate process".to_owned());
            }
        }
    }

    /// Two duplicates are never both fenced, and one of them is once they have had time to meet.
    fn check_one_of_two_fenced(&self, answers: &[Option<bool>], now: Instant) {
        for fault in &self.scenario.faults {
            let Some([node, to]) = clone_pair(fault) else { continue };
            let Some(since) = active_since(fault, now) else { continue };
            let healthy_for = self.calm_since(since, now).map(|since| now.since(since)).unwrap_or_default();

            let count = match (answers[node], answers[to]) {
                (Some(true), Some(true)) => 2,
                (Some(false), Some(false)) if healthy_for >= FENCED_WITHIN + SLACK => 0,
                _ => continue,
            };
            let detail = format!("{count} of 2 processes fenced after {healthy_for:?} with duplicate n{to}");
            self.violation(Invariant::OneStepsBack, node, detail);
        }
    }

    /// The start of the current period without other faults, no earlier than `since`.
    fn calm_since(&self, since: Instant, now: Instant) -> Option<Instant> {
        if self.scenario.network.loss_per_mille_most() > LOSS_ENVELOPE {
            return None;
        }

        let mut since = since + RESTART_AFTER;
        for fault in self.scenario.faults.iter().filter(|fault| clone_pair(fault).is_none()) {
            let down_ms = if let FaultKind::Restore { down_ms, .. } = fault.kind { down_ms } else { 0 };
            for begins_ms in fault.begins_at_ms().filter(|begins_ms| at_ms(*begins_ms) <= now) {
                let ends_ms = begins_ms + fault.for_ms? + down_ms;
                since = since.max(at_ms(ends_ms));
            }
        }
        for node in &self.scenario.nodes {
            since = since.max(at_ms(node.start_at_ms));
        }

        (since <= now).then_some(since)
    }

    fn violation(&self, invariant: Invariant, node: usize, detail: String) {
        let mut findings = self.findings.lock();
        if !findings.is_over {
            findings.end_with(invariant, self.site.now(), node, detail);
        }
    }
}

async fn is_fenced(site: &SharedSite, node: usize) -> Option<bool> {
    const FENCED: &str = "another live server runs on a copy of this server's data";
    let answer = tokio::time::timeout(TIMEOUT, Request::get("/readyz").ask(site, node)).await.ok()?.ok()?;
    let Answer { status, body, .. } = answer;
    Some(status == 503 && body["error"] == FENCED)
}

/// The source and destination of a `Clone` fault.
pub(crate) fn clone_pair(fault: &Fault) -> Option<[usize; 2]> {
    if let FaultKind::Clone { node, to } = fault.kind { Some([node, to]) } else { None }
}

/// When the fault began, if it is active.
fn active_since(fault: &Fault, now: Instant) -> Option<Instant> {
    let for_ms = fault.for_ms.unwrap_or(u64::MAX);
    let periods = fault.begins_at_ms().map(|begins_ms| at_ms(begins_ms)..at_ms(begins_ms.saturating_add(for_ms)));
    periods.filter(|period| period.contains(&now)).map(|period| period.start).last()
}
