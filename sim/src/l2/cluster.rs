//! The clients' access to the servers and leaves of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;

use crate::checker::Invariant;
use crate::l2::laptop::Laptop;
use crate::l2::simulation::{Simulation, Turmoil};
use crate::l2::wires::Wires;
use crate::scenario::Scenario;
use crate::servers::{Answer, Findings, Request, Transport, rows};
use crate::shared::Shared;

const TRIES: u32 = 100;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// `S` names the mistakes that a campaign can plant.
pub(super) struct Cluster<S> {
    pub(super) transport: Turmoil,
    pub(super) scenario: Arc<Scenario>,
    pub(super) findings: Shared<Findings>,
    pub(super) wires: Wires,
    pub(super) laptops: BTreeMap<usize, Shared<Laptop>>,
    pub(super) sabotage: Option<S>,
}

impl<S: Copy + PartialEq> Cluster<S> {
    /// Makes laptops of the machines `leaves`.
    pub(super) fn new(simulation: &mut Simulation, leaves: Range<usize>, sabotage: Option<S>) -> Self {
        Self {
            transport: Turmoil(simulation.scenario.clone()),
            scenario: simulation.scenario.clone(),
            findings: simulation.findings.clone(),
            wires: simulation.wires.clone(),
            laptops: leaves
                .map(|leaf| (leaf, simulation.hosts[leaf].laptop.insert(Shared::default()).clone()))
                .collect(),
            sabotage,
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.transport.now()
    }

    pub(super) async fn sleep_until_ms(&self, at_ms: u64) {
        tokio::time::sleep(Instant::from_micros(at_ms * 1_000).since(self.now())).await;
    }

    pub(super) fn has(&self, sabotage: S) -> bool {
        self.sabotage == Some(sabotage)
    }

    pub(super) fn violation(&self, invariant: Invariant, node: usize, detail: String) {
        self.findings.get().violation(invariant, self.now(), node, detail);
    }

    pub(super) async fn ask(&self, node: usize, request: &Request) -> Option<Answer> {
        request.ask(&self.transport, node).await.ok()
    }

    /// Repeats a request until its response is as wanted.
    pub(super) async fn until(
        &self,
        node: usize,
        request: &Request,
        is_wanted: impl Fn(&Answer) -> bool,
    ) -> Result<Value, String> {
        let mut last = None;
        for _ in 0..TRIES {
            match self.ask(node, request).await {
                Some(answer) if is_wanted(&answer) => return Ok(answer.body),
                other => last = other,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Err(format!("n{node} answers {request:?} with {last:?}"))
    }

    pub(super) async fn get(&self, node: usize, path: &str) -> Result<Value, String> {
        self.until(node, &Request::get(path), is_success).await
    }

    /// All rows of a list.
    pub(super) async fn pages(&self, node: usize, path: &str) -> Result<Vec<Value>, String> {
        let (mut all, mut query, mut asked) = (Vec::new(), String::new(), BTreeSet::new());
        while asked.insert(query.clone()) {
            let page = self.get(node, &format!("{path}{query}")).await?;
            all.extend(rows(&page["data"]).cloned());
            if page["next"].is_null() {
                return Ok(all);
            }
            query = format!("?after={}", page["next"].to_string().trim_matches('"'));
        }
        Err(format!("n{node} repeats the page {path}{query}"))
    }

    /// Writes on the first server.
    pub(super) async fn send(&self, method: &'static str, path: &str, body: Value) -> Result<Value, String> {
        self.until(0, &Request::json(method, path, &body), is_success).await
    }
}

pub(super) fn is_success(answer: &Answer) -> bool {
    (200..300).contains(&answer.status)
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
