//! Evicts and readmits servers over HTTP, and checks that no write crosses an eviction.
//!
//! Evictions replicate as documents and can return with a restored disk, so readmission is repeated wherever needed.
//!
//! The *site* gives access to the machines and the clock of the run, simulated or real.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::request::{Request, body};
use super::{Findings, SharedSite, joined};
use crate::checker::Invariant;
use crate::primitives::shared::Shared;
use crate::scenario::{FaultKind, Scenario};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Carries out the scenario's `Evict` faults.
pub(super) struct Evictor {
    site: SharedSite,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    evictions: Vec<Eviction>,
}

/// One occurrence of an `Evict` fault.
#[derive(Debug)]
struct Eviction {
    node: usize,
    /// The server that gets the request first.
    by: usize,
    from: Instant,
    until: Instant,
    /// The member id of `node`, once that server has told it.
    id: Option<String>,
    /// A server has accepted the request.
    is_done: bool,
    probe: Option<IsolationProbe>,
}

/// Documents written after the eviction reached every other server.
#[derive(Debug)]
struct IsolationProbe {
    /// Paths, and the servers that must not have them.
    hidden: Vec<(String, Vec<usize>)>,
    /// The number of disk losses at the start. A later one may undo the eviction.
    losses: usize,
}

/// What one server says about evictions and members. All of them are named by id.
#[derive(Clone, Debug, PartialEq)]
struct EvictionView {
    /// The server's own id.
    id: String,
    evicted: BTreeSet<String>,
    /// Alive or suspect members.
    live: BTreeSet<String>,
}

impl Evictor {
    pub(super) fn new(site: &SharedSite, scenario: &Arc<Scenario>, findings: &Shared<Findings>) -> Self {
        let mut evictions = Vec::new();
        for fault in &scenario.faults {
            let FaultKind::Evict { node, by } = fault.kind else { continue };
            evictions.extend(fault.begins_at_ms().map(|begins_ms| Eviction {
                node,
                by,
                from: Instant::from_micros(begins_ms * 1_000),
                until: Instant::from_micros((begins_ms + fault.for_ms.unwrap_or_default()) * 1_000),
                id: None,
                is_done: false,
                probe: None,
            }));
        }
        Self { site: site.clone(), scenario: scenario.clone(), findings: findings.clone(), evictions }
    }

    pub(super) async fn work(mut self) -> Infallible {
        if self.evictions.is_empty() {
            std::future::pending::<Infallible>().await;
        }

        loop {
            self.evict_due().await;
            if self.evictions.iter().any(|eviction| eviction.id.is_some()) {
                self.poll().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Requests each eviction that is due from one server after another, until one accepts it.
    async fn evict_due(&mut self) {
        let now = self.site.now();
        let is_due = |eviction: &&mut Eviction| !eviction.is_done && eviction.from <= now && now < eviction.until;
        for eviction in self.evictions.iter_mut().filter(is_due) {
            if eviction.id.is_none() {
                eviction.id = view(&self.site, eviction.node).await.map(|view| view.id);
            }
            let Some(id) = &eviction.id else { continue };

            let others = (0..self.scenario.nodes.len()).filter(|node| *node != eviction.by);
            for by in std::iter::once(eviction.by).chain(others).filter(|node| *node != eviction.node) {
                eviction.is_done = change(&self.site, by, "evict", id).await;
                if eviction.is_done {
                    break;
                }
            }
        }
    }

    async fn poll(&mut self) {
        let losses = self.losses();
        let views = self.views().await;
        let now = self.site.now();

        for (node, view) in views.iter().enumerate() {
            let Some(view) = view else { continue };
            if let Some(member) = view.evicted.intersection(&view.live).find(|member| **member != view.id) {
                self.violation(node, format!("lists evicted server {member} as a member"));
            }
            self.readmit_due(node, view, now).await;
        }

        for index in 0..self.evictions.len() {
            let eviction = &self.evictions[index];
            if eviction.is_done && now < eviction.until {
                match eviction.probe.as_ref().filter(|probe| probe.losses == losses) {
                    None => self.evictions[index].probe = self.begin_probe(index, &views, losses).await,
                    Some(probe) => self.check_isolation(eviction, probe).await,
                }
            }
        }
    }

    /// Asks a server to readmit each other server whose fault has ended.
    async fn readmit_due(&self, node: usize, view: &EvictionView, now: Instant) {
        for id in &view.evicted {
            let stays_evicted =
                self.evictions.iter().any(|eviction| eviction.id.as_ref() == Some(id) && now < eviction.until);
            if *id != view.id && !stays_evicted {
                change(&self.site, node, "readmit", id).await;
            }
        }
    }

    /// Writes one document on each side of an eviction, once all other servers know of the eviction.
    async fn begin_probe(&self, index: usize, views: &[Option<EvictionView>], losses: usize) -> Option<IsolationProbe> {
        // A clone would put one identity on both sides.
        if self.scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Clone { .. })) {
            return None;
        }

        let Eviction { node, id, .. } = &self.evictions[index];
        let id = id.as_ref()?;
        let others: Vec<usize> = (0..views.len()).filter(|other| other != node).collect();
        let knows_eviction = |other: &usize| views[*other].as_ref().is_some_and(|view| view.evicted.contains(id));
        // A replacement machine has a new identity.
        let is_same_member = views[*node].as_ref().is_some_and(|view| view.id == *id);
        if !is_same_member || !others.iter().all(knows_eviction) {
            return None;
        }

        let mut hidden = Vec::new();
        for (writer, name, hidden_from) in [(others[0], "without", vec![*node]), (*node, "within", others.clone())] {
            let path = format!("/api/documents/shut-out/{index}-{losses}-{name}");
            let put = Request::json("PUT", &path, &json!({})).ask(&self.site, writer).await;
            if put.is_ok_and(|answer| (200..300).contains(&answer.status)) {
                hidden.push((path, hidden_from));
            }
        }
        Some(IsolationProbe { hidden, losses })
    }

    /// Checks that neither document has reached the other side.
    async fn check_isolation(&self, eviction: &Eviction, probe: &IsolationProbe) {
        for (path, nodes) in &probe.hidden {
            for node in nodes {
                let answer = Request::get(path).ask(&self.site, *node).await;
                if answer.is_ok_and(|answer| answer.status == 200) && self.losses() == probe.losses {
                    let name = &self.scenario.nodes[eviction.node].name;
                    self.violation(*node, format!("has {path} although {name} is evicted everywhere"));
                }
            }
        }
    }

    async fn views(&self) -> Vec<Option<EvictionView>> {
        let mut requests = JoinSet::new();
        for node in 0..self.scenario.nodes.len() {
            let site = self.site.clone();
            requests.spawn(async move { (node, view(&site, node).await) });
        }

        let mut views = vec![None; self.scenario.nodes.len()];
        while let Some(asked) = requests.join_next().await {
            let (node, view) = joined(asked);
            views[node] = view;
        }
        views
    }

    fn losses(&self) -> usize {
        self.findings.lock().losses().len()
    }

    fn violation(&self, node: usize, detail: String) {
        let mut findings = self.findings.lock();
        if !findings.is_over {
            findings.end_with(Invariant::ShutOut, self.site.now(), node, detail);
        }
    }
}

/// Reads a server's members between two reads of its evictions. It ignores the evictions that have changed meanwhile.
async fn view(site: &SharedSite, node: usize) -> Option<EvictionView> {
    let (id, before) = evicted(body(site, node, "/api/cluster/status").await?)?;
    let members = body(site, node, "/api/cluster-info").await?;
    let (_, after) = evicted(body(site, node, "/api/cluster/status").await?)?;

    let is_live = |member: &&Value| member["state"] == "alive" || member["state"] == "suspect";
    let live = members.as_array()?.iter().filter(is_live).map(|member| text(&member["id"]));
    Some(EvictionView { id, evicted: &before & &after, live: live.collect::<Option<_>>()? })
}

/// The server's own id, and the ids that it lists as evicted.
fn evicted(status: Value) -> Option<(String, BTreeSet<String>)> {
    let evicted = status["evicted"].as_array()?.iter().map(text).collect::<Option<_>>()?;
    Some((text(&status["id"])?, evicted))
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

/// Asks a server to `evict` or to `readmit` a member. Returns whether it has done so.
async fn change(site: &SharedSite, node: usize, what: &str, id: &str) -> bool {
    let request = Request::json("POST", &format!("/api/cluster/{what}"), &json!({ "id": id }));
    request.ask(site, node).await.is_ok_and(|answer| answer.status == 200)
}
