//! Polls `/readyz` to check that exactly one of two duplicate processes is fenced.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use tokio::task::JoinSet;

use super::request::{Answer, Request};
use super::{Findings, Transport, joined};
use crate::checker::{FENCED_WITHIN, Invariant, LOSS_ENVELOPE};
use crate::primitives::shared::Shared;
use crate::scenario::{Fault, FaultKind, RESTART_AFTER, Scenario};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Short, because responses are compared with each other.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Allows for startup and polling delay.
const SLACK: Duration = Duration::from_secs(3);

/// An interval in which every poll found the process fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fenced {
    pub(super) node: usize,
    pub(super) from: Instant,
    pub(super) until: Instant,
}

pub(super) struct FenceMonitor<R> {
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    fenced: BTreeMap<usize, Fenced>,
}

impl<R: Transport> FenceMonitor<R> {
    pub(super) fn new(transport: &R, scenario: &Arc<Scenario>, findings: &Shared<Findings>) -> Self {
        let (transport, scenario, findings) = (transport.clone(), scenario.clone(), findings.clone());
        Self { transport, scenario, findings, fenced: BTreeMap::new() }
    }

    pub(super) async fn work(mut self) -> Infallible {
        if !self.scenario.faults.iter().any(|fault| clone_pair(fault).is_some()) {
            return std::future::pending().await;
        }
        loop {
            let answers = self.ask_all().await;
            self.judge(&answers);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether each server is fenced; `None` without a response.
    async fn ask_all(&mut self) -> Vec<Option<bool>> {
        let mut requests = JoinSet::new();
        for node in 0..self.scenario.nodes.len() {
            let transport = self.transport.clone();
            requests.spawn(async move { (node, transport.now(), is_fenced(&transport, node).await, transport.now()) });
        }
        let mut answers = vec![None; self.scenario.nodes.len()];
        while let Some(asked) = requests.join_next().await {
            let (node, asked, is_fenced, answered) = joined(asked);
            self.note(node, [asked, answered], is_fenced == Some(true));
            answers[node] = is_fenced;
        }
        answers
    }

    /// A restart clears the shared flag, which ends the interval.
    fn note(&mut self, node: usize, [asked, answered]: [Instant; 2], is_fenced: bool) {
        let mut findings = self.findings.get();
        let continues = is_fenced && !findings.fenced_now.insert(node);
        if !is_fenced {
            findings.fenced_now.remove(&node);
        }
        if !continues {
            findings.fenced.extend(self.fenced.remove(&node));
        }
        if is_fenced {
            let fenced = self.fenced.entry(node).or_insert(Fenced { node, from: answered, until: answered });
            fenced.until = fenced.from.max(asked);
        }
    }

    fn judge(&self, answers: &[Option<bool>]) {
        let now = self.transport.now();
        let began = |fault: &&Fault| Instant::from_micros(fault.at_ms * 1_000) <= now;
        for &node in self.fenced.keys() {
            let is_of = |fault: &Fault| clone_pair(fault).is_some_and(|both| both.contains(&node));
            if !self.scenario.faults.iter().filter(began).any(is_of) {
                self.violation(Invariant::NotFenced, node, "fenced without a duplicate process".to_owned());
            }
        }
        for fault in &self.scenario.faults {
            let (Some([node, to]), Some(since)) = (clone_pair(fault), active_since(fault, now)) else { continue };
            let fenced = [node, to].map(|node| answers[node]);
            let healthy_for = self.calm_since(since, now).map(|since| now.since(since)).unwrap_or_default();
            let is_late = fenced == [Some(false); 2] && healthy_for >= FENCED_WITHIN + SLACK;
            if fenced == [Some(true); 2] || is_late {
                let count = fenced.iter().filter(|fenced| **fenced == Some(true)).count();
                let detail = format!("{count} of 2 processes fenced after {healthy_for:?} with duplicate n{to}");
                self.violation(Invariant::OneStepsBack, node, detail);
            }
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
            for begins_ms in fault.begins_at_ms().filter(|at_ms| Instant::from_micros(at_ms * 1_000) <= now) {
                let ends_ms = begins_ms + fault.for_ms? + down_ms;
                since = since.max(Instant::from_micros(ends_ms * 1_000));
            }
        }
        for node in &self.scenario.nodes {
            since = since.max(Instant::from_micros(node.start_at_ms * 1_000));
        }
        (since <= now).then_some(since)
    }

    fn violation(&self, invariant: Invariant, node: usize, detail: String) {
        let mut findings = self.findings.get();
        if !findings.is_over {
            findings.end_with(invariant, self.transport.now(), node, detail);
        }
    }
}

async fn is_fenced<R: Transport>(transport: &R, node: usize) -> Option<bool> {
    const FENCED: &str = "another live server runs on a copy of this server's data";
    let answer = tokio::time::timeout(TIMEOUT, Request::get("/readyz").ask(transport, node)).await.ok()?.ok()?;
    let Answer { status, body, .. } = answer;
    Some(status == 503 && body["error"] == FENCED)
}

/// The source and destination of a `Clone` fault.
pub(crate) fn clone_pair(fault: &Fault) -> Option<[usize; 2]> {
    if let FaultKind::Clone { node, to } = fault.kind { Some([node, to]) } else { None }
}

/// When the fault began, if it is active.
fn active_since(fault: &Fault, now: Instant) -> Option<Instant> {
    let times = fault.begins_at_ms().map(|at_ms| {
        let ends_ms = at_ms.saturating_add(fault.for_ms.unwrap_or(u64::MAX));
        [at_ms, ends_ms].map(|at_ms| Instant::from_micros(at_ms.saturating_mul(1_000)))
    });
    times.filter(|[begins, ends]| *begins <= now && now < *ends).map(|[begins, _]| begins).last()
}
