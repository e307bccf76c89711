//! Concurrent space operations across partitions. Running containers must match the requests and the final API state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::clients::Ack;
use super::request::{Answer, Request};
use super::runtimes::Runtimes;
use super::{Findings, Transport, joined, living};
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::primitives::shared::Shared;
use crate::scenario::{Fault, FaultKind, Scenario};

const ACTIONS: usize = 60;
const RESIDENT_PERMILLE: u64 = 250;
/// How often an action comes with a choice of who opens a web port.
const CHOICE_PERMILLE: u64 = 400;
const WEB_PORTS: [u16; 2] = [80, 81];
const AUDIENCES: [&str; 4] = ["private", "shared", "users", "public"];
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Allows for several reconcile rounds and image pulls.
const SETTLE_WITHIN: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
enum Kind {
    Create,
    Start,
    Stop,
    Delete,
    RemoveContainer,
}

/// Repeated entries are weights.
const KINDS: [Kind; 12] = [
    Kind::Create,
    Kind::Create,
    Kind::Start,
    Kind::Start,
    Kind::Start,
    Kind::Start,
    Kind::Start,
    Kind::Stop,
    Kind::Stop,
    Kind::Delete,
    Kind::RemoveContainer,
    Kind::RemoveContainer,
];

#[derive(Clone, Debug)]
struct Space {
    zone: String,
    resident: bool,
    ack: Ack,
}

type Choice = (&'static str, Option<Ack>);

#[derive(Debug, Default)]
struct Memory {
    spaces: BTreeMap<String, Space>,
    deleted: BTreeMap<String, Ack>,
    delete_attempts: BTreeSet<String>,
    /// By space and port: each audience that was sent, and its acknowledgement.
    audiences: BTreeMap<(String, u16), Vec<Choice>>,
}

pub(super) struct Tenants<R> {
    transport: R,
    scenario: Arc<Scenario>,
    findings: Shared<Findings>,
    runtimes: Shared<Runtimes>,
    memory: Shared<Memory>,
}

impl<R: Transport> Clone for Tenants<R> {
    fn clone(&self) -> Self {
        Self {
            transport: self.transport.clone(),
            scenario: self.scenario.clone(),
            findings: self.findings.clone(),
            runtimes: self.runtimes.clone(),
            memory: self.memory.clone(),
        }
    }
}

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
        let (transport, scenario) = (transport.clone(), scenario.clone());
        let (findings, runtimes) = (findings.clone(), runtimes.clone());
        Self { transport, scenario, findings, runtimes, memory: Shared::new(Memory::default()) }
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

    pub(super) async fn work(&self) {
        let mut draw = Draw::new(self.scenario.seed, "tenants");
        let node = draw.index(self.scenario.nodes.len());
        let Some(fixtures) = self.begin(node).await else { return };
        let (begin, quiet) = (self.transport.now(), self.scenario.quiet_at());
        let left_us = u64::try_from(quiet.since(begin).as_micros()).unwrap_or(u64::MAX);
        let mut times: Vec<u64> = (0..ACTIONS).map(|_| draw.between(0, left_us)).collect();
        times.sort_unstable();
        let mut tasks = JoinSet::new();
        for (index, time_us) in times.into_iter().enumerate() {
            tokio::time::sleep((begin + Duration::from_micros(time_us)).since(self.transport.now())).await;
            let (node, kind) = (draw.index(self.scenario.nodes.len()), *draw.pick(&KINDS));
            let draw = Draw::new(self.scenario.seed, &format!("tenants' deed {index}"));
            let (one, fixtures) = (self.clone(), fixtures.clone());
            tasks.spawn(async move {
                one.act(kind, node, index, &fixtures, draw).await;
                one.choose_audience(Draw::new(one.scenario.seed, &format!("tenants' choice {index}"))).await;
            });
        }
        while let Some(done) = tasks.join_next().await {
            joined(done);
        }
    }

    /// Creates an owner and a template. Retries use new names, because a response may have been lost.
    async fn begin(&self, node: usize) -> Option<Fixtures> {
        let mut fixtures = [None, None];
        for attempt in 0.. {
            if self.transport.now() >= self.scenario.quiet_at() {
                return None;
            }
            let mut owner = json!({"username": format!("tenant{attempt}"), "password": "correct horse battery"});
            // The role Admin includes Share Spaces, without which all web ports are private.
            owner["roles"] = json!(["0".repeat(32)]);
            let ports = WEB_PORTS.map(|port| json!({"port": port, "protocol": "http"}));
            let template = json!({"name": format!("box{attempt}"), "job": "image: box:1\n", "ports": ports});
            let wanted = [("/api/users", owner, "user_id"), ("/api/templates", template, "template_id")];
            for (fixture, (path, body, id)) in fixtures.iter_mut().zip(wanted) {
                if fixture.is_none()
                    && let Some(answer) = self.ask(node, Request::json("POST", path, &body)).await
                {
                    *fixture = answer.body[id].as_str().map(str::to_owned);
                }
            }
            if let [Some(owner), Some(template)] = &fixtures {
                return Some(Fixtures { owner: owner.clone(), template: template.clone() });
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        None
    }

    async fn act(&self, kind: Kind, node: usize, index: usize, fixtures: &Fixtures, mut draw: Draw) {
        if let Kind::Create = kind {
            return self.create(node, index, fixtures, draw).await;
        }
        let Some((id, space)) = self.some_space(&mut draw) else { return };
        match kind {
            Kind::Create => {}
            Kind::Start => {
                let is_there = |node: &usize| self.scenario.nodes[*node].zone == space.zone;
                let places: Vec<usize> = (0..self.scenario.nodes.len()).filter(is_there).collect();
                let place = *draw.pick(&places);
                self.runtimes.get().ask(&id, place);
                let body = json!({"node": self.scenario.nodes[place].name});
                self.ask(node, Request::json("POST", &format!("/api/spaces/{id}/start"), &body)).await;
            }
            Kind::Stop => {
                self.ask(node, Request::json("POST", &format!("/api/spaces/{id}/stop"), &json!({}))).await;
            }
            Kind::Delete => {
                self.memory.get().delete_attempts.insert(id.clone());
                let answer = self.ask(node, Request::json("DELETE", &format!("/api/spaces/{id}"), &json!({}))).await;
                if answer.is_some_and(|answer| answer.status == 200) {
                    self.runtimes.get().delete(&id, node);
                    let ack = self.ack(node);
                    self.memory.get().deleted.entry(id).or_insert(ack);
                }
            }
            Kind::RemoveContainer => {
                let Some(answer) = self.ask(node, Request::get(&format!("/api/spaces/{id}"))).await else { return };
                let is_its_own = answer.body["node_hostname"] == self.scenario.nodes[node].name;
                if answer.body["state"] == "running" && is_its_own {
                    let generation = answer.body["generation"].as_u64().unwrap_or_default();
                    self.runtimes.get().remove_externally(&id, node, generation);
                }
            }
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
            self.memory.get().spaces.insert(id.to_owned(), Space { zone, resident, ack });
        }
    }

    async fn choose_audience(&self, mut draw: Draw) {
        let Some((id, _)) = self.some_space(&mut draw).filter(|_| draw.chance(CHOICE_PERMILLE)) else { return };
        let (node, port, audience) =
            (draw.index(self.scenario.nodes.len()), *draw.pick(&WEB_PORTS), *draw.pick(&AUDIENCES));
        let request =
            Request::json("PUT", &format!("/api/spaces/{id}/web-ports"), &json!({"port": port, "audience": audience}));
        let ack = self.ask(node, request).await.filter(|answer| answer.status == 200).map(|_| self.ack(node));
        self.memory.get().audiences.entry((id, port)).or_default().push((audience, ack));
    }

    /// A port has an audience that was chosen for it. It is private by default only if no choice had to last.
    fn judge_audiences(&self, id: &str, shown: &Value) -> Option<String> {
        let (losses, memory) = (self.findings.get().losses().to_vec(), self.memory.get());
        let mut ports = WEB_PORTS.into_iter().zip(shown.as_array()?).filter(|(_, shown)| shown.is_string());
        ports.find_map(|(port, shown)| {
            let choices = memory.audiences.get(&(id.to_owned(), port)).map_or(&[][..], Vec::as_slice);
            // A lost disk can also take the owner, whose ports are then private.
            let may_be_default = !losses.is_empty() || choices.iter().all(|(_, ack)| ack.is_none());
            let is_right = choices.iter().any(|(chosen, _)| shown == chosen) || shown == "private" && may_be_default;
            (!is_right).then(|| format!("port {port} of the space {id} is {shown} after {choices:?}"))
        })
    }

    fn some_space(&self, draw: &mut Draw) -> Option<(String, Space)> {
        let memory = self.memory.get();
        let spaces: Vec<_> = memory.spaces.iter().collect();
        (!spaces.is_empty()).then(|| *draw.pick(&spaces)).map(|(id, space)| (id.clone(), space.clone()))
    }

    pub(super) async fn audit(&self) {
        let end = self.transport.now() + SETTLE_WITHIN;
        let spaces = self.memory.get().spaces.clone();
        let mut open: Vec<(String, Space)> = spaces.into_iter().collect();
        loop {
            let mut wrong = Vec::new();
            for (id, space) in std::mem::take(&mut open) {
                if let Some(detail) = self.judge(&id, &space).await {
                    open.push((id, space));
                    wrong.push(detail);
                }
            }
            if wrong.is_empty() {
                return;
            }
            if self.transport.now() >= end {
                wrong.into_iter().for_each(|(node, detail)| self.violation(node, detail));
                return;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the offending server and the problem, if any.
    async fn judge(&self, id: &str, space: &Space) -> Option<(usize, String)> {
        let living = living(&self.scenario);
        let mut shown: BTreeMap<String, usize> = BTreeMap::new();
        for &node in &living {
            if space.resident && self.scenario.nodes[node].zone != space.zone {
                continue;
            }
            let Some(answer) = self.ask(node, Request::get(&format!("/api/spaces/{id}"))).await else {
                return Some((node, format!("no response for space {id}")));
            };
            let audiences = [0, 1].map(|at| &answer.body["web_ports"][at]["audience"]);
            let view = match answer.status {
                404 => Value::Null,
                _ => json!([answer.body["state"], answer.body["node_hostname"], answer.body["generation"], audiences]),
            };
            shown.insert(view.to_string(), node);
        }
        let read = |view: &String| serde_json::from_str(view).unwrap_or_default();
        // Servers that never met a dead host may show its id, or no space.
        if shown.len() > 1 && shown.keys().all(|view| self.is_on_dead_host(&read(view), &living)) {
            return None;
        }
        let (view, node) = shown.pop_first()?;
        if let Some((other, _)) = shown.pop_first() {
            return Some((node, format!("shows the space {id} as {view}, and another shows it as {other}")));
        }
        let view: Value = read(&view);
        self.judge_agreed(id, space, node, &view, &living)
            .or_else(|| self.judge_audiences(id, &view[3]))
            .map(|detail| (node, detail))
    }

    /// Whether the space is absent, or on a dead or replaced host.
    fn is_on_dead_host(&self, view: &Value, living: &[usize]) -> bool {
        let was_replaced = |place: usize| {
            let replaces = |fault: &Fault| matches!(fault.kind, FaultKind::DiskLost { node } if node == place);
            self.scenario.faults.iter().any(replaces)
        };
        self.place(view).is_none_or(|place| !living.contains(&place) || was_replaced(place))
    }

    fn place(&self, view: &Value) -> Option<usize> {
        self.scenario.nodes.iter().position(|node| view[1] == node.name)
    }

    fn judge_agreed(&self, id: &str, space: &Space, node: usize, view: &Value, living: &[usize]) -> Option<String> {
        let losses = self.findings.get().losses().to_vec();
        let (is_ended, deleted) = {
            let memory = self.memory.get();
            (memory.delete_attempts.contains(id), memory.deleted.get(id).copied())
        };
        let runtimes = self.runtimes.get();
        if view.is_null() {
            if !is_ended && !space.ack.is_excused(&losses) {
                return Some(format!("created space {id} is missing"));
            }
            let left = living.iter().find(|node| is_ended && runtimes.has(**node, id));
            return left.map(|left| format!("deleted space {id} left resources on server {left}"));
        }
        let state = view[0].as_str().unwrap_or_default();
        if state != "deleting" && deleted.is_some_and(|ack| !ack.is_excused(&losses)) {
            return Some(format!("shows the space {id} as {state}, and it was deleted"));
        }
        let is_stranded = self.is_on_dead_host(view, living);
        if matches!(state, "pending" | "starting" | "stopping" | "deleting") && !is_stranded {
            return Some(format!("space {id} is stuck in {state}"));
        }
        let runs: Vec<(usize, u64)> =
            living.iter().flat_map(|node| runtimes.running(*node, id).into_iter().map(|run| (*node, run))).collect();
        let should: Vec<(usize, u64)> = match (state, self.place(view), view[2].as_u64()) {
            ("running", Some(place), Some(generation)) if living.contains(&place) => vec![(place, generation)],
            _ => Vec::new(),
        };
        (runs != should).then(|| format!("shows the space {id} as {view} for server {node}, and it runs as {runs:?}"))
    }
}
