//! Concurrent space operations across partitions. Running containers must match the requests and the final API state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::findings::Ack;
use super::request::{Answer, Request, rows};
use super::runtimes::Runtimes;
use super::{Findings, Transport, joined, living, random_times};
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::primitives::shared::Shared;
use crate::scenario::{FaultKind, Scenario};

const ACTIONS: usize = 60;
const RESIDENT_PERMILLE: u64 = 250;
/// How often a change of a web port's audience follows an action.
const CHOICE_PERMILLE: u64 = 400;
const WEB_PORTS: [u16; 2] = [80, 81];
const AUDIENCES: [&str; 4] = ["private", "shared", "users", "public"];
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Allows for several reconcile rounds and image pulls.
const SETTLE_WITHIN: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
enum SpaceAction {
    Create,
    Start,
    Stop,
    Delete,
    RemoveContainer,
}

/// The actions to draw from. A repeated entry has more weight.
const WEIGHTED_ACTIONS: [SpaceAction; 12] = [
    SpaceAction::Create,
    SpaceAction::Create,
    SpaceAction::Start,
    SpaceAction::Start,
    SpaceAction::Start,
    SpaceAction::Start,
    SpaceAction::Start,
    SpaceAction::Stop,
    SpaceAction::Stop,
    SpaceAction::Delete,
    SpaceAction::RemoveContainer,
    SpaceAction::RemoveContainer,
];

/// A space whose creation a server has acknowledged.
#[derive(Clone, Debug)]
struct Space {
    zone: String,
    /// Only the servers of its zone hold the space's record.
    resident: bool,
    ack: Ack,
}

/// The audience that a request has chosen for a web port, and the request's acknowledgement.
type Choice = (&'static str, Option<Ack>);

/// What the workload has sent, and what the servers have acknowledged. The maps are keyed by the id of the space.
#[derive(Debug, Default)]
struct SpaceHistory {
    spaces: BTreeMap<String, Space>,
    deleted: BTreeMap<String, Ack>,
    delete_attempts: BTreeSet<String>,
    /// By space and port: each audience that was sent, and its acknowledgement.
    audiences: BTreeMap<(String, u16), Vec<Choice>>,
}

/// The workload of spaces. Its clones share one history.
#[derive(Clone)]
pub(super) struct Tenants<R> {
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    runtimes: Shared<Runtimes>,
    history: Shared<SpaceHistory>,
}

/// The ids of the owner and of the template of all spaces.
#[derive(Clone, Debug)]
struct Fixtures {
    owner: String,
    template: String,
}

impl<R: Transport> Tenants<R> {
    pub(super) fn new(
        transport: &R,
        scenario: &Arc<Scenario>,
        findings: &Shared<Findings>,
        runtimes: &Shared<Runtimes>,
    ) -> Self {
        Self {
            transport: transport.clone(),
            scenario: scenario.clone(),
            findings: findings.clone(),
            runtimes: runtimes.clone(),
            history: Shared::default(),
        }
    }

    fn violation(&self, node: usize, detail: String) {
        self.findings.get().violation(Invariant::Spaces, self.transport.now(), node, detail);
    }

    fn ack(&self, node: usize) -> Ack {
        Ack { node, at: self.transport.now() }
    }

    async fn ask(&self, node: usize, request: Request) -> Option<Answer> {
        request.ask(&self.transport, node).await.ok()
    }

    /// Creates the fixtures, and then sends random actions to random servers until the faults end.
    pub(super) async fn work(&self) {
        let mut draw = Draw::new(self.scenario.seed, "tenants");
        let node = draw.index(self.scenario.nodes.len());
        let Some(fixtures) = self.create_fixtures(node).await else { return };

        let times = random_times(&mut draw, ACTIONS, self.transport.now(), self.scenario.quiet_at());
        let mut tasks = JoinSet::new();
        for (index, at) in times.into_iter().enumerate() {
            tokio::time::sleep(at.since(self.transport.now())).await;
            let node = draw.index(self.scenario.nodes.len());
            let action = *draw.pick(&WEIGHTED_ACTIONS);
            let draw = Draw::new(self.scenario.seed, &format!("tenants' deed {index}"));
            let audience_draw = Draw::new(self.scenario.seed, &format!("tenants' choice {index}"));

            let workload = self.clone();
            let fixtures = fixtures.clone();
            tasks.spawn(async move {
                workload.act(action, node, index, &fixtures, draw).await;
                workload.choose_audience(audience_draw).await;
            });
        }

        while let Some(done) = tasks.join_next().await {
            joined(done);
        }
    }

    /// Creates an owner and a template. Retries use new names, because a response may have been lost.
    async fn create_fixtures(&self, node: usize) -> Option<Fixtures> {
        let mut owner: Option<String> = None;
        let mut template: Option<String> = None;
        let mut attempt = 0;
        while self.transport.now() < self.scenario.quiet_at() {
            if owner.is_none() {
                owner = self.create_owner(node, attempt).await;
            }
            if template.is_none() {
                template = self.create_template(node, attempt).await;
            }
            if let Some(owner) = &owner
                && let Some(template) = &template
            {
                return Some(Fixtures { owner: owner.clone(), template: template.clone() });
            }

            attempt += 1;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        None
    }

    async fn create_owner(&self, node: usize, attempt: u32) -> Option<String> {
        let mut owner = json!({"username": format!("tenant{attempt}"), "password": "correct horse battery"});
        // The role Admin includes Share Spaces, without which all web ports are private.
        owner["roles"] = json!(["0".repeat(32)]);
        let answer = self.ask(node, Request::json("POST", "/api/users", &owner)).await?;
        answer.body["user_id"].as_str().map(str::to_owned)
    }

    async fn create_template(&self, node: usize, attempt: u32) -> Option<String> {
        let ports = WEB_PORTS.map(|port| json!({"port": port, "protocol": "http"}));
        let template = json!({"name": format!("box{attempt}"), "job": "image: box:1\n", "ports": ports});
        let answer = self.ask(node, Request::json("POST", "/api/templates", &template)).await?;
        answer.body["template_id"].as_str().map(str::to_owned)
    }

    async fn act(&self, action: SpaceAction, node: usize, index: usize, fixtures: &Fixtures, draw: Draw) {
        match action {
            SpaceAction::Create => self.create(node, index, fixtures, draw).await,
            SpaceAction::Start => self.start(node, draw).await,
            SpaceAction::Stop => self.stop(node, draw).await,
            SpaceAction::Delete => self.delete(node, draw).await,
            SpaceAction::RemoveContainer => self.remove_container(node, draw).await,
        }
    }

    async fn create(&self, node: usize, index: usize, fixtures: &Fixtures, mut draw: Draw) {
        let zone = self.scenario.nodes[draw.index(self.scenario.nodes.len())].zone.clone();
        let resident = draw.chance(RESIDENT_PERMILLE);
        let Fixtures { owner, template } = fixtures;
        let body = json!({
            "name": format!("s{index}"), "template_id": template, "user_id": owner, "zone": zone, "resident": resident,
        });

        let Some(answer) = self.ask(node, Request::json("POST", "/api/spaces", &body)).await else { return };
        if let (201, Some(id)) = (answer.status, answer.body["space_id"].as_str()) {
            let ack = self.ack(node);
            self.history.get().spaces.insert(id.to_owned(), Space { zone, resident, ack });
        }
    }

    /// Asks `node` to start a space on a random server of the space's zone.
    async fn start(&self, node: usize, mut draw: Draw) {
        let Some((id, space)) = self.some_space(&mut draw) else { return };
        let nodes = &self.scenario.nodes;
        let hosts: Vec<usize> = (0..nodes.len()).filter(|host| nodes[*host].zone == space.zone).collect();
        let host = *draw.pick(&hosts);

        self.runtimes.get().record_start_request(&id, host);
        let body = json!({"node": nodes[host].name});
        self.ask(node, Request::json("POST", &format!("/api/spaces/{id}/start"), &body)).await;
    }

    async fn stop(&self, node: usize, mut draw: Draw) {
        let Some((id, _)) = self.some_space(&mut draw) else { return };
        self.ask(node, Request::json("POST", &format!("/api/spaces/{id}/stop"), &json!({}))).await;
    }

    async fn delete(&self, node: usize, mut draw: Draw) {
        let Some((id, _)) = self.some_space(&mut draw) else { return };
        self.history.get().delete_attempts.insert(id.clone());

        let answer = self.ask(node, Request::json("DELETE", &format!("/api/spaces/{id}"), &json!({}))).await;
        if answer.is_some_and(|answer| answer.status == 200) {
            self.runtimes.get().record_deletion(&id, node);
            let ack = self.ack(node);
            self.history.get().deleted.entry(id).or_insert(ack);
        }
    }

    /// Removes a container behind the back of a server that reports it as running. The server must not recreate it.
    async fn remove_container(&self, node: usize, mut draw: Draw) {
        let Some((id, _)) = self.some_space(&mut draw) else { return };
        let Some(answer) = self.ask(node, Request::get(&format!("/api/spaces/{id}"))).await else { return };

        let is_host = answer.body["node_hostname"] == self.scenario.nodes[node].name;
        if answer.body["state"] == "running" && is_host {
            let generation = answer.body["generation"].as_u64().unwrap_or_default();
            self.runtimes.get().remove_externally(&id, node, generation);
        }
    }

    /// Sometimes gives a web port of a space a random audience.
    async fn choose_audience(&self, mut draw: Draw) {
        let Some((id, _)) = self.some_space(&mut draw) else { return };
        if !draw.chance(CHOICE_PERMILLE) {
            return;
        }

        let node = draw.index(self.scenario.nodes.len());
        let port = *draw.pick(&WEB_PORTS);
        let audience = *draw.pick(&AUDIENCES);
        let request =
            Request::json("PUT", &format!("/api/spaces/{id}/web-ports"), &json!({"port": port, "audience": audience}));

        let is_acknowledged = self.ask(node, request).await.is_some_and(|answer| answer.status == 200);
        let ack = is_acknowledged.then(|| self.ack(node));
        self.history.get().audiences.entry((id, port)).or_default().push((audience, ack));
    }

    /// Draws one of the created spaces, with its id.
    fn some_space(&self, draw: &mut Draw) -> Option<(String, Space)> {
        let history = self.history.get();
        let spaces: Vec<_> = history.spaces.iter().collect();
        if spaces.is_empty() {
            return None;
        }
        let (id, space) = *draw.pick(&spaces);
        Some((id.clone(), space.clone()))
    }

    /// Polls each space until it passes all checks, and reports those that have not within [`SETTLE_WITHIN`].
    pub(super) async fn audit(&self) {
        let deadline = self.transport.now() + SETTLE_WITHIN;
        let mut unsettled = self.history.get().spaces.clone();
        loop {
            let mut problems = Vec::new();
            for (id, space) in std::mem::take(&mut unsettled) {
                if let Err(problem) = self.check_space(&id, &space).await {
                    unsettled.insert(id, space);
                    problems.push(problem);
                }
            }

            if problems.is_empty() || self.transport.now() >= deadline {
                for SpaceProblem { node, detail } in problems {
                    self.violation(node, detail);
                }
                return;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Checks that the servers agree on a space, and that their view fits the requests and the containers.
    async fn check_space(&self, id: &str, space: &Space) -> Result<(), SpaceProblem> {
        let living = living(&self.scenario);
        let mut views = self.distinct_views(id, space, &living).await?;

        // Servers that never met a dead host may show its id, or no space.
        if views.len() > 1 && views.values().all(|view| self.is_on_dead_host(view, &living)) {
            return Ok(());
        }

        let Some((text, view)) = views.pop_first() else { return Ok(()) };
        let result = if let Some((other, _)) = views.pop_first() {
            Err(format!("shows the space {id} as {text}, and another shows it as {other}"))
        } else if view.summary.is_null() {
            self.check_absent(id, space, &living)
        } else {
            self.check_present(id, &view, &living)
        };
        result.map_err(|detail| SpaceProblem { node: view.node, detail })
    }

    /// Reads the space on each server that should hold it. Returns the different views, by the text of their summaries.
    async fn distinct_views(
        &self,
        id: &str,
        space: &Space,
        living: &[usize],
    ) -> Result<BTreeMap<String, SpaceView>, SpaceProblem> {
        let mut views = BTreeMap::new();
        for &node in living {
            if space.resident && self.scenario.nodes[node].zone != space.zone {
                continue;
            }
            let Some(answer) = self.ask(node, Request::get(&format!("/api/spaces/{id}"))).await else {
                return Err(SpaceProblem { node, detail: format!("no response for space {id}") });
            };
            let view = SpaceView::new(node, &answer);
            views.insert(view.summary.to_string(), view);
        }
        Ok(views)
    }

    /// Whether the space is absent, or on a dead or replaced host.
    fn is_on_dead_host(&self, view: &SpaceView, living: &[usize]) -> bool {
        let Some(host) = view.host(&self.scenario) else { return true };
        let replacement = FaultKind::DiskLost { node: host };
        !living.contains(&host) || self.scenario.faults.iter().any(|fault| fault.kind == replacement)
    }

    /// A space is absent only after a deletion or a lost disk, and a deletion leaves no container or volume.
    fn check_absent(&self, id: &str, space: &Space, living: &[usize]) -> Result<(), String> {
        let may_be_deleted = self.history.get().delete_attempts.contains(id);
        if may_be_deleted {
            let runtimes = self.runtimes.get();
            if let Some(left) = living.iter().find(|node| runtimes.has(**node, id)) {
                return Err(format!("deleted space {id} left resources on server {left}"));
            }
        } else if !space.ack.is_excused(self.findings.get().losses()) {
            return Err(format!("created space {id} is missing"));
        }
        Ok(())
    }

    fn check_present(&self, id: &str, view: &SpaceView, living: &[usize]) -> Result<(), String> {
        let state = view.state();
        let deletion = self.history.get().deleted.get(id).copied();
        if state != "deleting" && deletion.is_some_and(|ack| !ack.is_excused(self.findings.get().losses())) {
            return Err(format!("shows the space {id} as {state}, and it was deleted"));
        }

        let awaits_host = matches!(state, "pending" | "starting" | "stopping" | "deleting");
        if awaits_host && !self.is_on_dead_host(view, living) {
            return Err(format!("space {id} is stuck in {state}"));
        }

        self.check_containers(id, view, living)?;
        self.check_audiences(id, view)
    }

    /// A running space has one running container, of its generation and on its host. Any other space has none.
    fn check_containers(&self, id: &str, view: &SpaceView, living: &[usize]) -> Result<(), String> {
        let runtimes = self.runtimes.get();
        let mut runs: Vec<(usize, u64)> = Vec::new();
        for &host in living {
            runs.extend(runtimes.running(host, id).into_iter().map(|generation| (host, generation)));
        }

        let expected: Vec<(usize, u64)> = match (view.state(), view.host(&self.scenario), view.generation()) {
            ("running", Some(host), Some(generation)) if living.contains(&host) => vec![(host, generation)],
            _ => Vec::new(),
        };
        if runs != expected {
            let SpaceView { node, summary } = view;
            return Err(format!("shows the space {id} as {summary} for server {node}, and it runs as {runs:?}"));
        }
        Ok(())
    }

    /// A port has an audience that was chosen for it. It is private by default only if no choice had to last.
    fn check_audiences(&self, id: &str, view: &SpaceView) -> Result<(), String> {
        let has_losses = !self.findings.get().losses().is_empty();
        let history = self.history.get();
        for (port, audience) in WEB_PORTS.into_iter().zip(view.audiences()) {
            let Some(name) = audience.as_str() else { continue };
            let choices = history.audiences.get(&(id.to_owned(), port)).map_or(&[][..], Vec::as_slice);
            let was_chosen = choices.iter().any(|(chosen, _)| *chosen == name);

            // A lost disk can also take the owner, whose ports are then private.
            let may_be_default = name == "private" && (has_losses || choices.iter().all(|(_, ack)| ack.is_none()));
            if !was_chosen && !may_be_default {
                return Err(format!("port {port} of the space {id} is {audience} after {choices:?}"));
            }
        }
        Ok(())
    }
}

/// What is wrong with a space on one server.
struct SpaceProblem {
    node: usize,
    detail: String,
}

/// What one server shows of a space.
struct SpaceView {
    node: usize,
    /// The array `[state, host, generation, audiences]`, as violations print it, or null if the space is absent.
    summary: Value,
}

impl SpaceView {
    fn new(node: usize, answer: &Answer) -> Self {
        if answer.status == 404 {
            return Self { node, summary: Value::Null };
        }
        let body = &answer.body;
        let audiences = [0, 1].map(|at| &body["web_ports"][at]["audience"]);
        Self { node, summary: json!([body["state"], body["node_hostname"], body["generation"], audiences]) }
    }

    fn state(&self) -> &str {
        self.summary[0].as_str().unwrap_or_default()
    }

    fn host(&self, scenario: &Scenario) -> Option<usize> {
        scenario.nodes.iter().position(|node| self.summary[1] == node.name)
    }

    fn generation(&self) -> Option<u64> {
        self.summary[2].as_u64()
    }

    fn audiences(&self) -> impl Iterator<Item = &Value> {
        rows(&self.summary[3])
    }
}
