//! Concurrent account changes across partitions. The final state must match the acknowledged requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::clients::{Ack, Loss};
use super::request::{Answer, Request};
use super::{Findings, Transport, joined, living};
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::primitives::shared::Shared;
use crate::scenario::Scenario;

const ACTIONS: usize = 40;
/// Few, so that names collide.
const NAMES: [&str; 4] = ["ann", "bob", "eve", "zoe"];
const FIELDS: [&str; 3] = ["zone", "github_username", "preferred_shell"];
const PASSWORD: &str = "correct horse battery";
const ADMINISTRATOR: &str = "00000000000000000000000000000000";
const FIRST: [&str; 2] = ["root0", "root1"];
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The longest delay before a duplicate name is reassigned.
const AGREE_WITHIN: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
enum Kind {
    Create,
    Change,
    Delete,
    Demote,
    CreateToken,
    UseToken,
    RevokeToken,
}

/// Repeated entries are weights.
const KINDS: [Kind; 14] = [
    Kind::Create,
    Kind::Create,
    Kind::Create,
    Kind::Create,
    Kind::Change,
    Kind::Change,
    Kind::Change,
    Kind::Delete,
    Kind::Demote,
    Kind::CreateToken,
    Kind::CreateToken,
    Kind::UseToken,
    Kind::UseToken,
    Kind::RevokeToken,
];

#[derive(Debug, Default)]
struct Memory {
    /// The requested name by user id.
    users: BTreeMap<String, (String, Ack)>,
    deleted: BTreeMap<String, Ack>,
    delete_attempts: BTreeSet<String>,
    changes: BTreeMap<(String, &'static str), Vec<Sent>>,
    /// The secret by token id.
    tokens: BTreeMap<String, (String, Ack)>,
    revoked: BTreeMap<String, Ack>,
    /// Ids of the initial administrators.
    first: Vec<String>,
    demoted: BTreeMap<String, Ack>,
    /// Set if any request had an unknown outcome.
    uncertain: bool,
}

type Sent = (String, Option<Ack>);

pub(super) struct Administrators<R> {
    transport: R,
    scenario: Arc<Scenario>,
    memory: Shared<Memory>,
    findings: Shared<Findings>,
}

impl<R: Transport> Administrators<R> {
    pub(super) fn new(transport: &R, scenario: &Arc<Scenario>, findings: &Shared<Findings>) -> Self {
        let (transport, scenario, findings) = (transport.clone(), scenario.clone(), findings.clone());
        Self { transport, scenario, memory: Shared::new(Memory::default()), findings }
    }

    fn violation(&self, node: usize, detail: String) {
        self.findings.get().violation(Invariant::Accounts, self.transport.now(), node, detail);
    }

    pub(super) async fn work(&self) {
        let mut draw = Draw::new(self.scenario.seed, "administrators");
        let node = draw.index(self.scenario.nodes.len());
        for name in FIRST {
            if !self.begin(node, name).await {
                return;
            }
        }
        let (begin, quiet) = (self.transport.now(), self.scenario.quiet_at());
        let left_us = u64::try_from(quiet.since(begin).as_micros()).unwrap_or(u64::MAX);
        let mut times: Vec<u64> = (0..ACTIONS).map(|_| draw.between(0, left_us)).collect();
        times.sort_unstable();
        let mut tasks = JoinSet::new();
        for (index, time_us) in times.into_iter().enumerate() {
            tokio::time::sleep((begin + Duration::from_micros(time_us)).since(self.transport.now())).await;
            let (node, kind) = (draw.index(self.scenario.nodes.len()), *draw.pick(&KINDS));
            let draw = Draw::new(self.scenario.seed, &format!("administrators' deed {index}"));
            let one = Self {
                transport: self.transport.clone(),
                scenario: self.scenario.clone(),
                memory: self.memory.clone(),
                findings: self.findings.clone(),
            };
            tasks.spawn(async move { one.act(kind, node, draw).await });
        }
        while let Some(done) = tasks.join_next().await {
            joined(done);
        }
    }

    /// Creates an initial administrator, retrying until the quiet period.
    async fn begin(&self, node: usize, name: &str) -> bool {
        let body = json!({"username": name, "password": PASSWORD, "roles": [ADMINISTRATOR]});
        while self.transport.now() < self.scenario.quiet_at() {
            match Request::json("POST", "/api/users", &body).ask(&self.transport, node).await {
                Ok(Answer { status: 201, body, .. }) => {
                    let id = body["user_id"].as_str().unwrap_or_default().to_owned();
                    let mut memory = self.memory.get();
                    let ack = Ack { node, at: self.transport.now() };
                    memory.users.insert(id.clone(), (name.to_owned(), ack));
                    memory.first.push(id);
                    return true;
                }
                // An earlier attempt succeeded, but its response was lost.
                Ok(Answer { status: 409, .. }) => self.memory.get().uncertain = true,
                Ok(_) | Err(_) => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        false
    }

    async fn act(&self, kind: Kind, node: usize, mut draw: Draw) {
        match kind {
            Kind::Create => self.create(node, draw.pick::<&str>(&NAMES)).await,
            Kind::Change => {
                let Some(id) = self.some_user(&mut draw) else { return };
                let field = *draw.pick(&FIELDS);
                self.change(node, &id, field, &format!("v{}", draw.between(0, 1_000_000))).await;
            }
            Kind::Delete => {
                let Some(id) = self.some_user(&mut draw) else { return };
                self.memory.get().delete_attempts.insert(id.clone());
                let ack = self.ask(node, Request::json("DELETE", &format!("/api/users/{id}"), &json!({}))).await;
                if ack.is_some_and(|answer| answer.status == 200) {
                    self.memory.get().deleted.insert(id, Ack { node, at: self.transport.now() });
                }
            }
            Kind::Demote => {
                let first = self.memory.get().first.clone();
                let id = draw.pick(&first).clone();
                let request = Request::json("PUT", &format!("/api/users/{id}"), &json!({"roles": []}));
                if self.ask(node, request).await.is_some_and(|answer| answer.status == 200) {
                    // Repeated demotions are no-ops, so keep the first.
                    self.memory.get().demoted.entry(id).or_insert(Ack { node, at: self.transport.now() });
                }
            }
            Kind::CreateToken => self.create_token(node).await,
            Kind::UseToken => {
                let Some((id, text)) = self.some_token(&mut draw) else { return };
                let known = self.memory.get().revoked.get(&id).copied();
                let Some(answer) = self.ask(node, Request::get("/api/users/whoami").by(&text)).await else { return };
                let is_known_here = known.filter(|ack| ack.node == node);
                if answer.status == 200
                    && let Some(ack) = is_known_here
                    && !ack.is_excused(self.findings.get().losses())
                {
                    self.violation(node, format!("accepts token {id} after revoking it"));
                }
            }
            Kind::RevokeToken => {
                let Some((id, _)) = self.some_token(&mut draw) else { return };
                let ack = self.ask(node, Request::json("DELETE", &format!("/api/tokens/{id}"), &json!({}))).await;
                if ack.is_some_and(|answer| answer.status == 200) {
                    self.memory.get().revoked.insert(id, Ack { node, at: self.transport.now() });
                }
            }
        }
    }

    async fn create(&self, node: usize, name: &str) {
        let body = json!({"username": name, "password": PASSWORD});
        let Some(answer) = self.ask(node, Request::json("POST", "/api/users", &body)).await else { return };
        if answer.status == 201 {
            let id = answer.body["user_id"].as_str().unwrap_or_default().to_owned();
            self.memory.get().users.insert(id, (name.to_owned(), Ack { node, at: self.transport.now() }));
        }
    }

    async fn change(&self, node: usize, id: &str, field: &'static str, value: &str) {
        let place = {
            let mut memory = self.memory.get();
            let values = memory.changes.entry((id.to_owned(), field)).or_default();
            values.push((value.to_owned(), None));
            values.len() - 1
        };
        let ack = self.ask(node, Request::json("PUT", &format!("/api/users/{id}"), &json!({field: value}))).await;
        if ack.is_some_and(|answer| answer.status == 200)
            && let Some(values) = self.memory.get().changes.get_mut(&(id.to_owned(), field))
        {
            values[place].1 = Some(Ack { node, at: self.transport.now() });
        }
    }

    async fn create_token(&self, node: usize) {
        let login = json!({"email": FIRST[0], "password": PASSWORD});
        let Some(answer) = self.ask(node, Request::json("POST", "/api/auth", &login)).await else { return };
        let Some(session) = answer.body["token"].as_str() else { return };
        let request = Request::json("POST", "/api/tokens", &json!({"name": "t"})).by(session);
        let Some(answer) = self.ask(node, request).await else { return };
        if let (Some(id), Some(text)) = (answer.body["token_id"].as_str(), answer.body["token"].as_str()) {
            let ack = Ack { node, at: self.transport.now() };
            self.memory.get().tokens.insert(id.to_owned(), (text.to_owned(), ack));
        }
    }

    async fn ask(&self, node: usize, request: Request) -> Option<Answer> {
        let answer = request.ask(&self.transport, node).await.ok();
        if answer.as_ref().is_none_or(|answer| answer.status >= 500) {
            self.memory.get().uncertain = true;
        }
        answer
    }

    fn some_user(&self, draw: &mut Draw) -> Option<String> {
        let memory = self.memory.get();
        let ids: Vec<&String> = memory.users.keys().filter(|id| !memory.first.contains(id)).collect();
        (!ids.is_empty()).then(|| (*draw.pick(&ids)).clone())
    }

    fn some_token(&self, draw: &mut Draw) -> Option<(String, String)> {
        let memory = self.memory.get();
        let tokens: Vec<_> = memory.tokens.iter().collect();
        (!tokens.is_empty()).then(|| *draw.pick(&tokens)).map(|(id, (text, _))| (id.clone(), text.clone()))
    }

    pub(super) async fn audit(&self) {
        let living = living(&self.scenario);
        let Some(shown) = self.agreed(&living).await else { return };
        let losses = self.findings.get().losses().to_vec();
        self.check_users(living[0], &shown, &losses);
        let (tokens, revoked) = {
            let memory = self.memory.get();
            (memory.tokens.clone(), memory.revoked.clone())
        };
        for node in living {
            for (id, (text, _)) in &tokens {
                let Some(ack) = revoked.get(id).filter(|ack| !ack.is_excused(&losses)) else { continue };
                let answer = self.ask(node, Request::get("/api/users/whoami").by(text)).await;
                if answer.is_some_and(|answer| answer.status == 200) {
                    let by = &self.scenario.nodes[ack.node].name;
                    self.violation(node, format!("accepts token {id}, revoked on {by}"));
                }
            }
        }
    }

    /// Waits until all servers list the same users.
    async fn agreed(&self, living: &[usize]) -> Option<Vec<Value>> {
        let end = self.transport.now() + AGREE_WITHIN;
        loop {
            let mut shown = BTreeSet::new();
            for node in living {
                let answer = self.ask(*node, Request::get("/api/users")).await;
                let mut users = answer.map(|answer| answer.body["users"].clone()).unwrap_or_default();
                let users = users.as_array_mut().map(std::mem::take).unwrap_or_default();
                shown.insert(Value::Array(users).to_string());
            }
            let users: Option<Vec<Value>> = shown.first().and_then(|shown| serde_json::from_str(shown).ok());
            let named = |users: &Vec<Value>| users.iter().all(|user| !has_duplicate_name(user, users));
            if shown.len() == 1 && users.as_ref().is_some_and(named) {
                return users;
            }
            if self.transport.now() >= end {
                let shown: Vec<String> = shown.into_iter().collect();
                self.violation(living[0], format!("servers do not agree on users: {}", shown.join(" or ")));
                return None;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    fn check_users(&self, node: usize, shown: &[Value], losses: &[Loss]) {
        let by_id: BTreeMap<&str, &Value> =
            shown.iter().filter_map(|user| Some((user["user_id"].as_str()?, user))).collect();
        let mut names = BTreeSet::new();
        for user in shown {
            let name = user["username"].as_str().unwrap_or_default().to_lowercase();
            if !names.insert(name.clone()) {
                self.violation(node, format!("two users are called {name}"));
            }
        }
        let memory = self.memory.get();
        let mut wrong = Vec::new();
        for (id, ack) in &memory.deleted {
            if by_id.contains_key(id.as_str()) && !ack.is_excused(losses) {
                wrong.push(format!("deleted user {id} exists"));
            }
        }
        for (id, (name, ack)) in &memory.users {
            if memory.deleted.contains_key(id) || ack.is_excused(losses) || memory.uncertain {
                continue;
            }
            match by_id.get(id.as_str()).map(|user| user["username"].as_str().unwrap_or_default()) {
                None => wrong.push(format!("created user {name} ({id}) is missing")),
                Some(called) if called == name || called.starts_with(&format!("{name}~")) => {}
                Some(called) => wrong.push(format!("the user {name} ({id}) is called {called}")),
            }
        }
        for name in NAMES {
            let mut wanted = memory.users.iter().filter(|(_, (asked_for, _))| asked_for == name).peekable();
            // The winner of a name may be deleted after the loser was renamed.
            let is_known = wanted.peek().is_some()
                && !wanted.any(|(id, (_, ack))| memory.delete_attempts.contains(id) || ack.is_excused(losses));
            if is_known && !memory.uncertain && !names.contains(name) {
                wrong.push(format!("no user kept the name {name}"));
            }
        }
        for ((id, field), values) in &memory.changes {
            let Some(user) = by_id.get(id.as_str()) else { continue };
            let value = user[field].as_str().unwrap_or_default();
            if !value.is_empty() && !values.iter().any(|(sent, _)| sent == value) {
                wrong.push(format!("{field} of {id} is {value:?}, which was never written"));
            }
            let kept = |(_, ack): &Sent| ack.is_some_and(|ack| !ack.is_excused(losses));
            if value.is_empty() && values.iter().any(kept) {
                wrong.push(format!("{field} of {id} was set but is empty"));
            }
        }
        let administers = |user: &&Value| {
            let roles = user["roles"].as_array().into_iter().flatten();
            user["active"] == true && roles.into_iter().any(|role| role == ADMINISTRATOR)
        };
        let taken: BTreeSet<usize> = memory.demoted.values().map(|ack| ack.node).collect();
        let is_known = memory.first.len() == FIRST.len() && !memory.uncertain && losses.is_empty();
        // Two partitioned servers may each demote one administrator. A single server must keep the last.
        if is_known && taken.len() < 2 && !shown.iter().any(|user| administers(&user)) {
            wrong.push("a single server demoted the last administrator".to_owned());
        }
        drop(memory);
        wrong.into_iter().for_each(|detail| self.violation(node, detail));
    }
}

fn has_duplicate_name(user: &Value, users: &[Value]) -> bool {
    users.iter().filter(|other| other["username"] == user["username"]).count() > 1
}
