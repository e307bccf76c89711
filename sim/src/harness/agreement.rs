//! Waits until servers hold the same documents, and checks them without knowing what the clients have written.
//!
//! Two laws hold once the faults have ended:
//!
//! 1. All servers that hold a scope report the same root for it.
//! 2. Two servers that list a document with the same ETag list the same value.
//!
//! The second does not trust the roots, and also holds while documents still expire.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use super::request::{body, rows};
use super::status::{Scopes, alive, scopes};
use super::{Findings, Inspector, SharedSite};
use crate::checker::{Invariant, settle_bound};
use crate::primitives::shared::Shared;
use crate::scenario::Scenario;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PAGE_DOCUMENTS: usize = 1_000;

/// Compares the servers of a run.
#[derive(Clone)]
pub(crate) struct Agreement {
    pub(crate) site: SharedSite,
    pub(crate) scenario: Arc<Scenario>,
    pub(crate) findings: Shared<Findings>,
    /// The servers that must agree.
    pub(crate) nodes: Vec<usize>,
}

/// Why the servers do not agree yet.
#[derive(Debug)]
pub(crate) struct Difference {
    pub(crate) node: usize,
    pub(crate) detail: String,
}

impl Agreement {
    /// Returns once every server sees the others alive, and has every write that any of them had at the call.
    pub(crate) async fn wait(&self, within: Duration) -> Result<(), Difference> {
        let deadline = self.site.now() + within;
        loop {
            match self.compare_roots().await {
                Err(_) if self.site.now() < deadline => sleep(POLL_INTERVAL).await,
                outcome => return outcome,
            }
        }
    }

    /// Like [`Self::wait`], for a cluster whose faults have ended. It records a violation, and returns whether they
    /// agree.
    pub(crate) async fn require(&self) -> bool {
        let promised = self.scenario.promises.settled_within_ms.map(Duration::from_millis);
        let within = promised.unwrap_or_else(|| settle_bound(self.nodes.len()));
        let Err(Difference { node, detail }) = self.wait(within).await else { return true };

        let invariant = if promised.is_some() { Invariant::Promised } else { Invariant::Convergence };
        let detail = format!("{within:?} after the last fault, {detail}");
        self.findings.lock().end_with(invariant, self.site.now(), node, detail);
        false
    }

    /// Checks the values, the counters and the queues of servers that agree. Returns the number of documents.
    pub(crate) async fn audit(&self) -> usize {
        let mut documents = 0;
        for (position, &node) in self.nodes.iter().enumerate() {
            let zone = self.zone(node);
            let is_first_of_zone = self.nodes[..position].iter().all(|other| self.zone(*other) != zone);
            let Some(collections) = self.fetch(node, "/api/collections").await else { continue };
            for collection in rows(&collections["data"]) {
                let name = collection["name"].as_str().unwrap_or_default();
                match collection["zone"].as_str() {
                    None if position == 0 => documents += self.compare_values(None, name).await,
                    Some(zone) if is_first_of_zone => documents += self.compare_values(Some(zone), name).await,
                    Some(_) | None => {}
                }
            }
        }

        Inspector::new(&self.site, &self.scenario, &self.findings).audit().await;
        documents
    }

    async fn compare_roots(&self) -> Result<(), Difference> {
        let mut earlier: Vec<(usize, Scopes)> = Vec::new();
        for &node in &self.nodes {
            let held = self.scopes_if_joined(node).await.map_err(|detail| Difference { node, detail })?;
            for (other, theirs) in &earlier {
                let zone = format!("zone:{}", self.zone(node));
                let shared = if self.zone(*other) == self.zone(node) { &["global", &zone][..] } else { &["global"] };
                let root = |scopes: &Scopes, scope: &str| scopes.get(scope).map(|scope| scope["root"].clone());
                if let Some(scope) = shared.iter().find(|scope| root(&held, scope) != root(theirs, scope)) {
                    let detail = format!("{} and {} differ in {scope}", self.name(*other), self.name(node));
                    return Err(Difference { node, detail });
                }
            }
            earlier.push((node, held));
        }
        Ok(())
    }

    async fn scopes_if_joined(&self, node: usize) -> Result<Scopes, String> {
        let silent = || format!("{} does not answer", self.name(node));
        let members = body(&self.site, node, "/api/cluster?status=alive").await;
        let names = members.as_ref().and_then(alive).ok_or_else(silent)?;
        if let Some(&missing) = self.nodes.iter().find(|other| !names.iter().any(|name| name == self.name(**other))) {
            return Err(format!("{} does not see {} alive", self.name(node), self.name(missing)));
        }
        body(&self.site, node, "/api/cluster/status").await.as_ref().and_then(scopes).ok_or_else(silent)
    }

    /// Reads each page of a collection from all servers that hold it. Returns the number of its documents.
    async fn compare_values(&self, zone: Option<&str>, collection: &str) -> usize {
        let holds = |node: &usize| zone.is_none_or(|zone| zone == self.zone(*node));
        let holders: Vec<usize> = self.nodes.iter().copied().filter(holds).collect();
        let Some((&first, others)) = holders.split_first() else { return 0 };
        let scope = zone.map(|zone| format!("/zones/{zone}")).unwrap_or_default();

        let mut documents = 0;
        let mut after = String::new();
        loop {
            let path = format!("/api{scope}/documents/{collection}?limit={PAGE_DOCUMENTS}{after}");
            let Some(page) = self.fetch(first, &path).await else { return documents };
            documents += rows(&page["data"]).count();
            for &node in others {
                let Some(theirs) = self.fetch(node, &path).await else { return documents };
                if let Some(key) = first_with_other_value(&page, &theirs) {
                    let detail = format!("{collection}/{key} has another value than on {}", self.name(first));
                    self.findings.lock().violation(Invariant::ViewsAgree, self.site.now(), node, detail);
                    return documents;
                }
            }

            let Some(next) = page["next"].as_str() else { return documents };
            after = next.bytes().fold("&after=".to_owned(), |mut text, byte| {
                let _ = write!(text, "%{byte:02X}");
                text
            });
        }
    }

    async fn fetch(&self, node: usize, path: &str) -> Option<Value> {
        let found = body(&self.site, node, path).await;
        if found.is_none() {
            self.findings.lock().violation(Invariant::Answered, self.site.now(), node, format!("GET {path} fails"));
        }
        found
    }

    fn name(&self, node: usize) -> &str {
        &self.scenario.nodes[node].name
    }

    fn zone(&self, node: usize) -> &str {
        &self.scenario.nodes[node].zone
    }
}

/// The key of a document that both pages list with one ETag, but with two values.
fn first_with_other_value<'a>(page: &'a Value, other: &Value) -> Option<&'a str> {
    let version = |row: &Value| (row["key"].to_string(), row["etag"].to_string());
    let theirs: BTreeMap<_, _> = rows(&other["data"]).map(|row| (version(row), &row["value"])).collect();
    let differs = |row: &&Value| theirs.get(&version(row)).is_some_and(|value| **value != row["value"]);
    rows(&page["data"]).find(differs)?["key"].as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_values_of_one_version_are_compared() {
        let page = |etag: &str, value: u8| json!({"data": [{"key": "a", "etag": etag, "value": {"n": value}}]});
        assert_eq!(first_with_other_value(&page("1", 1), &page("1", 2)), Some("a"));
        assert_eq!(first_with_other_value(&page("1", 1), &page("1", 1)), None);
        assert_eq!(first_with_other_value(&page("1", 1), &page("2", 2)), None);
    }
}
