//! Runs the workload over HTTP, waits for convergence and reads the final state.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::{Etag, Instant};
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::accuracy;
use super::administrators::Administrators;
use super::archive::Archive;
use super::fencing::{FenceMonitor, Fenced};
use super::inspector::Inspector;
use super::operator::Operator;
use super::patches::{self, History, Observation, Patch};
use super::request::{Answer, Request, path};
use super::retention::{self, Expired};
use super::runtimes::Runtimes;
use super::tenants::Tenants;
use super::{Transport, joined, living};
use crate::checker::convergence::Seen;
use crate::checker::{Invariant, Violation, settle_bound};
use crate::primitives::shared::Shared;
use crate::scenario::{Action, Scenario, Target};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Restart allowance after the last fault.
pub(super) const STARTS_WITHIN: Duration = Duration::from_secs(3);
const REQUESTS_AT_ONCE: usize = 64;
const TRIES: u32 = 5;
const TRY_EVERY: Duration = Duration::from_secs(1);
/// Part of the error for a document that a server cannot read.
const DAMAGED: &str = "it is damaged on this server";

/// Everything observed during a run.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// Request time and response, by operation index.
    pub(super) answers: BTreeMap<usize, (Instant, Option<(Instant, Answer)>)>,
    /// The time to converge, or the remaining difference.
    pub(super) settled: Option<Result<Duration, String>>,
    /// The final state of each replica.
    pub(super) seen: BTreeMap<Target, Vec<(usize, Seen)>>,
    pub(super) patches: BTreeMap<usize, Patch>,
    pub(super) observations: Vec<Observation>,
    pub(super) histories: BTreeMap<Target, Vec<(usize, History)>>,
    pub(super) violations: Vec<Violation>,
    pub(super) losses: Vec<Loss>,
    pub(crate) fenced_now: BTreeSet<usize>,
    pub(super) fenced: Vec<Fenced>,
    /// None unless the run has a retention.
    pub(super) expired: Option<Expired>,
    pub(crate) archive: Option<Archive>,
    pub(super) force_leaves: u64,
    /// Ends the run early.
    pub(crate) is_over: bool,
}

/// A fault may have lost the writes that `node` acknowledged in this interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub(crate) node: usize,
    pub(crate) since: Instant,
    pub(crate) until: Instant,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Ack {
    pub(super) node: usize,
    pub(super) at: Instant,
}

impl Ack {
    pub(super) fn is_excused(self, losses: &[Loss]) -> bool {
        losses.iter().any(|loss| loss.node == self.node && loss.since <= self.at && self.at <= loss.until)
    }
}

impl Findings {
    pub(crate) fn losses(&self) -> &[Loss] {
        &self.losses
    }

    pub(crate) fn lose(&mut self, loss: Loss) {
        self.losses.push(loss);
    }

    pub(crate) fn violation(&mut self, invariant: Invariant, at: Instant, node: usize, detail: String) {
        self.violations.push(Violation { invariant, at_us: at.as_micros(), node, detail });
    }

    /// Reports a violation and ends the run.
    pub(crate) fn end_with(&mut self, invariant: Invariant, at: Instant, node: usize, detail: String) {
        self.violation(invariant, at, node, detail);
        self.is_over = true;
    }
}

/// Runs all clients and monitors. The spaces workload needs container runtimes.
pub(crate) async fn clients<R: Transport>(
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    runtimes: Option<Shared<Runtimes>>,
) {
    // Writes held only by permanently dead servers are lost.
    let living = living(&scenario);
    for node in (0..scenario.nodes.len()).filter(|node| !living.contains(node)) {
        findings.get().lose(Loss { node, since: Instant::ZERO, until: Instant::from_micros(u64::MAX) });
    }
    let inspector = Inspector::new(&transport, &scenario, &findings);
    let accuracy = accuracy::watch(transport.clone(), scenario.clone(), findings.clone());
    tokio::select! {
        biased;
        never = operate(transport.clone(), scenario.clone(), findings.clone()) => match never {},
        never = inspector.work() => match never {},
        never = accuracy => match never {},
        () = run_workload(transport, scenario, findings, runtimes) => {}
    }
}

/// Does what faults need from an operator: evictions, the restarts of fenced servers, and force-leaves.
pub(crate) async fn operate<R: Transport>(
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
) -> Infallible {
    let operator = Operator::new(&transport, &scenario, &findings);
    let watcher = FenceMonitor::new(&transport, &scenario, &findings);
    tokio::select! {
        biased;
        never = operator.work() => never,
        never = watcher.work() => never,
        never = retention::force_leave_overdue(transport, scenario, findings) => never,
    }
}

async fn run_workload<R: Transport>(
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    runtimes: Option<Shared<Runtimes>>,
) {
    let runtimes = runtimes.filter(|_| scenario.tenants);
    let tenants = runtimes.map(|runtimes| Tenants::new(&transport, &scenario, &findings, &runtimes));
    let administrators =
        scenario.administrators.then(|| Arc::new(Administrators::new(&transport, &scenario, &findings)));
    let mut requests = JoinSet::new();
    if let Some(administrators) = administrators.clone() {
        requests.spawn(async move { administrators.work().await });
    }
    if let Some(tenants) = tenants.clone() {
        requests.spawn(async move { tenants.work().await });
    }
    for (index, operation) in scenario.operations.iter().enumerate() {
        let at = Instant::from_micros(operation.at_us);
        tokio::time::sleep(at.since(transport.now())).await;
        let (transport, findings) = (transport.clone(), findings.clone());
        if operation.action == Action::Patch {
            requests.spawn(patches::edit(transport, scenario.clone(), findings, index));
            continue;
        }
        let (node, request) = (operation.node, Request::of(operation));
        findings.get().answers.insert(index, (transport.now(), None));
        requests.spawn(async move {
            if let Ok(answer) = request.ask(&transport, node).await
                && let Some((_, reply)) = findings.get().answers.get_mut(&index)
            {
                *reply = Some((transport.now(), answer));
            }
        });
    }
    while let Some(asked) = requests.join_next().await {
        joined(asked);
    }
    let quiet = scenario.quiet_at();
    tokio::time::sleep((quiet + STARTS_WITHIN).since(transport.now())).await;
    let settled = settle(&transport, &scenario, &findings, quiet).await;
    let is_settled = settled.is_ok();
    findings.get().settled = Some(settled);
    if is_settled {
        Inspector::new(&transport, &scenario, &findings).audit().await;
        let seen = audit(&transport, &scenario, &findings).await;
        findings.get().seen = seen;
        if let Some(administrators) = administrators {
            administrators.audit().await;
        }
        if let Some(tenants) = tenants {
            tenants.audit().await;
        }
    }
}

async fn settle<R: Transport>(
    transport: &R,
    scenario: &Scenario,
    findings: &Shared<Findings>,
    quiet: Instant,
) -> Result<Duration, String> {
    let end = quiet + settle_bound(scenario.nodes.len());
    loop {
        let mut gap = difference(transport, scenario).await;
        if gap.is_none() && scenario.bounds.history_ms.is_some() {
            gap = match retention::expired(transport, scenario).await {
                Ok(expired) => {
                    findings.get().expired = Some(expired);
                    // A server may have repeated edits meanwhile.
                    difference(transport, scenario).await
                }
                Err(why) => Some(why),
            };
        }
        let Some(difference) = gap else {
            return Ok(transport.now().since(quiet));
        };
        if transport.now() >= end {
            return Err(difference);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns `None` once the servers have converged.
async fn difference<R: Transport>(transport: &R, scenario: &Scenario) -> Option<String> {
    let living = living(scenario);
    let names: BTreeSet<&str> = living.iter().map(|node| scenario.nodes[*node].name.as_str()).collect();
    let mut scopes = Vec::new();
    for node in living {
        let name = scenario.nodes[node].name.as_str();
        let one = match cluster_view(transport, node).await {
            Ok(cluster_view) => cluster_view,
            Err(why) => return Some(format!("{name} {why}")),
        };
        let alive: BTreeSet<&str> = one.alive.iter().map(String::as_str).collect();
        // Members outside a healed core may have any status.
        if if scenario.core.is_empty() { alive != names } else { !names.is_subset(&alive) } {
            return Some(format!("{name} sees {alive:?} alive"));
        }
        scopes.push((node, one.scopes));
    }
    let labels: BTreeSet<&String> = scopes.iter().flat_map(|(_, scopes)| scopes.keys()).collect();
    labels.into_iter().find_map(|label| {
        let zone = label.strip_prefix("zone:");
        let holders = scopes.iter().filter(|(node, _)| zone.is_none_or(|zone| scenario.nodes[*node].zone == zone));
        let mut held = holders.map(|(node, scopes)| (&scenario.nodes[*node].name, scopes.get(label)));
        let (first, known) = held.next()?;
        let (name, other) = held.find(|(_, other)| *other != known)?;
        let describe = |scope: Option<&Value>| scope.map_or_else(|| format!("nothing in {label}"), Value::to_string);
        Some(format!("{name} has {} and {first} has {}", describe(other), describe(known)))
    })
}

#[derive(Debug, PartialEq)]
struct ClusterView {
    alive: Vec<String>,
    /// Non-empty scopes only; servers may omit empty ones.
    scopes: BTreeMap<String, Value>,
}

async fn cluster_view<R: Transport>(transport: &R, node: usize) -> Result<ClusterView, String> {
    let ask = async |path| match Request::get(path).ask(transport, node).await {
        Ok(Answer { status: 200, body, .. }) => Ok(body),
        Ok(Answer { status, body, .. }) => Err(format!("answers {path} with {status} {body}")),
        Err(error) => Err(format!("does not answer {path}: {error}")),
    };
    let (members, status) = (ask("/api/cluster?status=alive").await?, ask("/api/cluster/status").await?);
    let without = |what: &str, body: &Value| format!("response lacks {what}: {body}");
    Ok(ClusterView {
        alive: alive(&members).ok_or_else(|| without("the names of members", &members))?,
        scopes: scopes(&status).ok_or_else(|| without("scopes", &status))?,
    })
}

pub(super) fn alive(members: &Value) -> Option<Vec<String>> {
    members["data"].as_array()?.iter().map(|member| Some(member["name"].as_str()?.to_owned())).collect()
}

pub(super) fn scopes(status: &Value) -> Option<BTreeMap<String, Value>> {
    let mut held = BTreeMap::new();
    for scope in status["scopes"].as_array()? {
        if scope["documents"].as_u64()? + scope["deleted"].as_u64()? > 0 {
            held.insert(scope["scope"].as_str()?.to_owned(), scope.clone());
        }
    }
    Some(held)
}

/// Reads every document on every replica. After convergence, a failed read is a violation, unless the only
/// copy is damaged.
async fn audit<R: Transport>(
    transport: &R,
    scenario: &Scenario,
    findings: &Shared<Findings>,
) -> BTreeMap<Target, Vec<(usize, Seen)>> {
    let target = |index: &usize| scenario.operations[*index].target.clone();
    let (asked, edited): (BTreeSet<Target>, BTreeSet<Target>) = {
        let findings = findings.get();
        (findings.answers.keys().map(target).collect(), findings.patches.keys().map(target).collect())
    };
    let living = living(scenario);
    let room = Arc::new(Semaphore::new(REQUESTS_AT_ONCE));
    let mut reads = JoinSet::new();
    for (target, node) in asked.iter().flat_map(|target| living.iter().map(move |node| (target, *node))) {
        if !target.is_held_in(&scenario.nodes[node].zone) {
            continue;
        }
        let (room, target, transport) = (room.clone(), target.clone(), transport.clone());
        let is_edited = edited.contains(&target);
        reads.spawn(async move {
            let _room = room.acquire().await;
            let shown = show(&transport, node, &target, is_edited).await;
            (target, node, shown)
        });
    }
    let mut seen: BTreeMap<Target, Vec<(usize, Seen)>> = BTreeMap::new();
    while let Some(read) = reads.join_next().await {
        match joined(read) {
            (target, node, Ok((shown, history))) => {
                // The checkers of histories need all changes.
                if let Some(history) = history.filter(|_| scenario.bounds.history_ms.is_none()) {
                    findings.get().histories.entry(target.clone()).or_default().push((node, history));
                }
                seen.entry(target).or_default().push((node, shown));
            }
            (target, node, Err(why)) if why.contains(DAMAGED) && has_lost_only_copy(scenario, &target, node) => {}
            (target, node, Err(why)) => {
                let detail = format!("{} cannot be read, in {TRIES} tries: {why}", target.id());
                findings.get().violation(Invariant::Answered, transport.now(), node, detail);
            }
        }
    }
    seen.values_mut().for_each(|replicas| replicas.sort_by_key(|(node, _)| *node));
    findings.get().histories.values_mut().for_each(|replicas| replicas.sort_by_key(|(node, _)| *node));
    seen
}

/// Whether a fault has corrupted the files of `node`, and no peer can restore `target`. The server must then say that
/// the document is damaged until an operator accepts the loss.
fn has_lost_only_copy(scenario: &Scenario, target: &Target, node: usize) -> bool {
    let is_holder = |other: &usize| target.is_held_in(&scenario.nodes[*other].zone);
    scenario.faults.iter().any(|fault| fault.kind.damages() == Some(node))
        && living(scenario).into_iter().filter(is_holder).eq([node])
}

async fn show<R: Transport>(
    transport: &R,
    node: usize,
    target: &Target,
    is_edited: bool,
) -> Result<(Seen, Option<History>), String> {
    let mut tries = 0;
    loop {
        let shown = show_once(transport, node, target, is_edited).await;
        tries += 1;
        if shown.is_ok() || tries == TRIES {
            return shown;
        }
        tokio::time::sleep(TRY_EVERY).await;
    }
}

async fn show_once<R: Transport>(
    transport: &R,
    node: usize,
    target: &Target,
    is_edited: bool,
) -> Result<(Seen, Option<History>), String> {
    if is_edited {
        let seen = patches::see(transport, node, target).await?;
        return Ok((seen, Some(patches::history(transport, node, target).await?)));
    }
    let answer = Request::get(&path(target)).ask(transport, node).await;
    Ok((answer.map_err(|error| error.to_string()).and_then(shown)?, None))
}

pub(super) fn shown(answer: Answer) -> Result<Seen, String> {
    let Answer { status, etag: tag, body, .. } = answer;
    let known = tag.as_deref().and_then(etag);
    match status {
        200 if known.is_some() && body.is_object() => Ok(Seen { etag: known, value: Some(body), ..Seen::default() }),
        410 if known.is_some() => Ok(Seen { etag: known, ..Seen::default() }),
        404 => Ok(Seen::default()),
        _ => Err(format!("{status} {body}, its ETag {tag:?}")),
    }
}

fn etag(text: &str) -> Option<Etag> {
    text.trim_matches('"').parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn answer(status: u16, etag: Option<&str>, body: Value) -> Answer {
        Answer { status, etag: etag.map(str::to_owned), body, head: String::new() }
    }

    #[test]
    fn only_404_and_410_mean_absent() {
        let tag = format!("\"{}\"", "ab".repeat(16));
        let state = Some(Etag([0xab; 16]));
        let value = json!({ "w1": 1 });
        let here = shown(answer(200, Some(&tag), value.clone())).unwrap();
        assert_eq!((here.etag, here.value), (state, Some(value.clone())));
        assert_eq!(shown(answer(404, None, Value::Null)).unwrap(), Seen::default());
        let deleted = shown(answer(410, Some(&tag), Value::Null)).unwrap();
        assert_eq!((deleted.etag, deleted.value), (state, None));
        for not_read in [
            answer(503, None, Value::Null),
            answer(500, None, Value::Null),
            answer(200, None, value),
            answer(200, Some(&tag), Value::Null),
            answer(410, None, Value::Null),
        ] {
            assert!(shown(not_read.clone()).is_err(), "{not_read:?}");
        }
    }

    #[test]
    fn members_and_scopes_are_parsed() {
        assert_eq!(alive(&json!({ "data": [{ "name": "a" }] })), Some(vec!["a".to_owned()]));
        for none in [json!({}), json!({ "data": {} }), json!({ "data": [{}] }), Value::Null] {
            assert_eq!(alive(&none), None, "{none}");
        }
        let scope = |documents: u64| json!({ "scope": "global", "documents": documents, "deleted": 0, "root": "00" });
        let held = scopes(&json!({ "scopes": [scope(1)] })).unwrap();
        assert_eq!(held, BTreeMap::from([("global".to_owned(), scope(1))]));
        assert_eq!(scopes(&json!({ "scopes": [scope(0)] })), Some(BTreeMap::new()), "as if it were not named");
        for none in [json!({}), json!({ "scopes": null }), json!({ "scopes": [{ "scope": "global" }] })] {
            assert_eq!(scopes(&none), None, "{none}");
        }
    }
}
