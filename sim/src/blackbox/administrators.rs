//! Concurrent account changes across partitions. The final state must match the acknowledged requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::findings::{Ack, Loss};
use super::request::{Answer, Request, rows};
use super::{Findings, Transport, joined, living, random_times};
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::primitives::shared::Shared;
use crate::scenario::Scenario;

const ACTIONS: usize = 40;
/// The names of new users. There are few, so that they collide.
const NAMES: [&str; 4] = ["ann", "bob", "eve", "zoe"];
const FIELDS: [&str; 3] = ["zone", "github_username", "preferred_shell"];
const PASSWORD: &str = "correct horse battery";
/// The id of the role Admin.
const ADMINISTRATOR: &str = "00000000000000000000000000000000";
/// The names of the two administrators that the workload creates first.
const FIRST: [&str; 2] = ["root0", "root1"];
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The longest delay before a duplicate name is reassigned.
const AGREE_WITHIN: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
enum AccountAction {
    Create,
    Change,
    Delete,
    /// Removes all roles of one of the two administrators.
    Demote,
    CreateToken,
    UseToken,
    RevokeToken,
}

/// The actions to draw from. A repeated entry has more weight.
const WEIGHTED_ACTIONS: [AccountAction; 14] = [
    AccountAction::Create,
    AccountAction::Create,
    AccountAction::Create,
    AccountAction::Create,
    AccountAction::Change,
    AccountAction::Change,
    AccountAction::Change,
    AccountAction::Delete,
    AccountAction::Demote,
    AccountAction::CreateToken,
    AccountAction::CreateToken,
    AccountAction::UseToken,
    AccountAction::UseToken,
    AccountAction::RevokeToken,
];

/// What the workload has sent, and what the servers have acknowledged. The maps are keyed by id.
#[derive(Debug, Default)]
struct AccountHistory {
    /// The requested name by user id.
    users: BTreeMap<String, (String, Ack)>,
    deleted: BTreeMap<String, Ack>,
    delete_attempts: BTreeSet<String>,
    /// The writes to each field of each user.
    changes: BTreeMap<(String, &'static str), Vec<FieldWrite>>,
    /// The secret by token id.
    tokens: BTreeMap<String, (String, Ack)>,
    revoked: BTreeMap<String, Ack>,
    /// Ids of the initial administrators.
    first: Vec<String>,
    demoted: BTreeMap<String, Ack>,
    /// Set if any request had an unknown outcome.
    uncertain: bool,
}

/// One request that sets a field of a user.
#[derive(Debug)]
struct FieldWrite {
    value: String,
    ack: Option<Ack>,
}

/// The workload of accounts. Its clones share one history.
#[derive(Clone)]
pub(super) struct Administrators<R> {
    transport: R,
    scenario: Arc<Scenario>,
    history: Shared<AccountHistory>,
    findings: Shared<Findings>,
}

impl<R: Transport> Administrators<R> {
    pub(super) fn new(transport: &R, scenario: &Arc<Scenario>, findings: &Shared<Findings>) -> Self {
        Self {
            transport: transport.clone(),
            scenario: scenario.clone(),
            history: Shared::default(),
            findings: findings.clone(),
        }
    }

    fn violation(&self, node: usize, detail: String) {
        self.findings.get().violation(Invariant::Accounts, self.transport.now(), node, detail);
    }

    fn ack(&self, node: usize) -> Ack {
        Ack { node, at: self.transport.now() }
    }

    /// Creates the two administrators, and then sends random actions to random servers until the faults end.
    pub(super) async fn work(&self) {
        let mut draw = Draw::new(self.scenario.seed, "administrators");
        let node = draw.index(self.scenario.nodes.len());
        for name in FIRST {
            if !self.create_administrator(node, name).await {
                return;
            }
        }

        let times = random_times(&mut draw, ACTIONS, self.transport.now(), self.scenario.quiet_at());
        let mut tasks = JoinSet::new();
        for (index, at) in times.into_iter().enumerate() {
            tokio::time::sleep(at.since(self.transport.now())).await;
            let node = draw.index(self.scenario.nodes.len());
            let action = *draw.pick(&WEIGHTED_ACTIONS);
            let draw = Draw::new(self.scenario.seed, &format!("administrators' deed {index}"));
            let workload = self.clone();
            tasks.spawn(async move { workload.act(action, node, draw).await });
        }

        while let Some(done) = tasks.join_next().await {
            joined(done);
        }
    }

    /// Creates an initial administrator, and retries until the faults end. Returns whether it has succeeded.
    async fn create_administrator(&self, node: usize, name: &str) -> bool {
        let body = json!({"username": name, "password": PASSWORD, "roles": [ADMINISTRATOR]});
        while self.transport.now() < self.scenario.quiet_at() {
            match Request::json("POST", "/api/users", &body).ask(&self.transport, node).await {
                Ok(Answer { status: 201, body, .. }) => {
                    let id = body["user_id"].as_str().unwrap_or_default().to_owned();
                    let mut history = self.history.get();
                    let ack = self.ack(node);
                    history.users.insert(id.clone(), (name.to_owned(), ack));
                    history.first.push(id);
                    return true;
                }
                // An earlier attempt succeeded, but its response was lost.
                Ok(Answer { status: 409, .. }) => self.history.get().uncertain = true,
                Ok(_) | Err(_) => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        false
    }

    async fn act(&self, action: AccountAction, node: usize, mut draw: Draw) {
        match action {
            AccountAction::Create => self.create(node, draw.pick::<&str>(&NAMES)).await,
            AccountAction::Change => self.change(node, &mut draw).await,
            AccountAction::Delete => self.delete(node, &mut draw).await,
            AccountAction::Demote => self.demote(node, &mut draw).await,
            AccountAction::CreateToken => self.create_token(node).await,
            AccountAction::UseToken => self.use_token(node, &mut draw).await,
            AccountAction::RevokeToken => self.revoke_token(node, &mut draw).await,
        }
    }

    async fn create(&self, node: usize, name: &str) {
        let body = json!({"username": name, "password": PASSWORD});
        let Some(answer) = self.ask(node, Request::json("POST", "/api/users", &body)).await else { return };
        if answer.status == 201 {
            let id = answer.body["user_id"].as_str().unwrap_or_default().to_owned();
            self.history.get().users.insert(id, (name.to_owned(), self.ack(node)));
        }
    }

    async fn change(&self, node: usize, draw: &mut Draw) {
        let Some(id) = self.some_user(draw) else { return };
        let field = *draw.pick(&FIELDS);
        let value = format!("v{}", draw.between(0, 1_000_000));
        let request = Request::json("PUT", &format!("/api/users/{id}"), &json!({field: value}));

        let index = {
            let mut history = self.history.get();
            let writes = history.changes.entry((id.clone(), field)).or_default();
            writes.push(FieldWrite { value, ack: None });
            writes.len() - 1
        };

        if self.succeeds(node, request).await
            && let Some(writes) = self.history.get().changes.get_mut(&(id, field))
        {
            writes[index].ack = Some(self.ack(node));
        }
    }

    async fn delete(&self, node: usize, draw: &mut Draw) {
        let Some(id) = self.some_user(draw) else { return };
        self.history.get().delete_attempts.insert(id.clone());

        let request = Request::json("DELETE", &format!("/api/users/{id}"), &json!({}));
        if self.succeeds(node, request).await {
            self.history.get().deleted.insert(id, self.ack(node));
        }
    }

    async fn demote(&self, node: usize, draw: &mut Draw) {
        let first = self.history.get().first.clone();
        let id = draw.pick(&first).clone();

        let request = Request::json("PUT", &format!("/api/users/{id}"), &json!({"roles": []}));
        if self.succeeds(node, request).await {
            // Repeated demotions are no-ops, so keep the first.
            self.history.get().demoted.entry(id).or_insert(self.ack(node));
        }
    }

    async fn create_token(&self, node: usize) {
        let login = json!({"email": FIRST[0], "password": PASSWORD});
        let Some(answer) = self.ask(node, Request::json("POST", "/api/auth", &login)).await else { return };
        let Some(session) = answer.body["token"].as_str() else { return };

        let request = Request::json("POST", "/api/tokens", &json!({"name": "t"})).by(session);
        let Some(answer) = self.ask(node, request).await else { return };
        if let (Some(id), Some(text)) = (answer.body["token_id"].as_str(), answer.body["token"].as_str()) {
            let ack = self.ack(node);
            self.history.get().tokens.insert(id.to_owned(), (text.to_owned(), ack));
        }
    }

    /// Uses a token, and checks that the server refuses it if that same server has revoked it.
    async fn use_token(&self, node: usize, draw: &mut Draw) {
        let Some((id, text)) = self.some_token(draw) else { return };
        let revocation = self.history.get().revoked.get(&id).copied();

        let is_accepted = self.succeeds(node, Request::get("/api/users/whoami").by(&text)).await;
        let Some(ack) = revocation else { return };
        let must_refuse = ack.node == node && !ack.is_excused(self.findings.get().losses());
        if is_accepted && must_refuse {
            self.violation(node, format!("accepts token {id} after revoking it"));
        }
    }

    async fn revoke_token(&self, node: usize, draw: &mut Draw) {
        let Some((id, _)) = self.some_token(draw) else { return };
        let request = Request::json("DELETE", &format!("/api/tokens/{id}"), &json!({}));
        if self.succeeds(node, request).await {
            self.history.get().revoked.insert(id, self.ack(node));
        }
    }

    /// Sends a request, and returns whether its status is 200.
    async fn succeeds(&self, node: usize, request: Request) -> bool {
        self.ask(node, request).await.is_some_and(|answer| answer.status == 200)
    }

    /// Sends a request, and notes if its outcome is unknown.
    async fn ask(&self, node: usize, request: Request) -> Option<Answer> {
        let answer = request.ask(&self.transport, node).await.ok();
        if answer.as_ref().is_none_or(|answer| answer.status >= 500) {
            self.history.get().uncertain = true;
        }
        answer
    }

    /// Draws the id of a created user that is not one of the two administrators.
    fn some_user(&self, draw: &mut Draw) -> Option<String> {
        let history = self.history.get();
        let ids: Vec<&String> = history.users.keys().filter(|id| !history.first.contains(id)).collect();
        (!ids.is_empty()).then(|| (*draw.pick(&ids)).clone())
    }

    /// Draws the id and the secret of a created token.
    fn some_token(&self, draw: &mut Draw) -> Option<(String, String)> {
        let history = self.history.get();
        let tokens: Vec<_> = history.tokens.iter().collect();
        if tokens.is_empty() {
            return None;
        }
        let (id, (text, _)) = *draw.pick(&tokens);
        Some((id.clone(), text.clone()))
    }

    /// Checks the final users and tokens against the acknowledged requests.
    pub(super) async fn audit(&self) {
        let living = living(&self.scenario);
        let Some(users) = self.agreed_users(&living).await else { return };
        let losses = self.findings.get().losses().to_vec();

        let problems = UserAudit::new(&self.history.get(), &users, &losses).run();
        for detail in problems {
            self.violation(living[0], detail);
        }
        self.check_revoked_tokens(&living, &losses).await;
    }

    async fn check_revoked_tokens(&self, living: &[usize], losses: &[Loss]) {
        let tokens = self.history.get().tokens.clone();
        let revoked = self.history.get().revoked.clone();
        for &node in living {
            for (id, (text, _)) in &tokens {
                let Some(ack) = revoked.get(id).filter(|ack| !ack.is_excused(losses)) else { continue };
                if self.succeeds(node, Request::get("/api/users/whoami").by(text)).await {
                    let by = &self.scenario.nodes[ack.node].name;
                    self.violation(node, format!("accepts token {id}, revoked on {by}"));
                }
            }
        }
    }

    /// Waits until all servers list the same users, with distinct names. Reports a violation if they never do.
    async fn agreed_users(&self, living: &[usize]) -> Option<Vec<Value>> {
        let deadline = self.transport.now() + AGREE_WITHIN;
        loop {
            let lists = self.distinct_lists(living).await;
            if lists.len() == 1
                && let Some(list) = lists.first()
                && let Ok(users) = serde_json::from_str::<Vec<Value>>(list)
                && !users.iter().any(|user| has_duplicate_name(user, &users))
            {
                return Some(users);
            }

            if self.transport.now() >= deadline {
                let lists: Vec<String> = lists.into_iter().collect();
                self.violation(living[0], format!("servers do not agree on users: {}", lists.join(" or ")));
                return None;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// The different lists of users that the servers return, as JSON text. A failed request counts as an empty list.
    async fn distinct_lists(&self, living: &[usize]) -> BTreeSet<String> {
        let mut lists = BTreeSet::new();
        for &node in living {
            let body = self.ask(node, Request::get("/api/users")).await.map(|answer| answer.body).unwrap_or_default();
            lists.insert(Value::Array(rows(&body["users"]).cloned().collect()).to_string());
        }
        lists
    }
}

/// Compares the users on which all servers agree with the history of the requests.
struct UserAudit<'a> {
    history: &'a AccountHistory,
    users: &'a [Value],
    by_id: BTreeMap<&'a str, &'a Value>,
    losses: &'a [Loss],
    problems: Vec<String>,
}

impl<'a> UserAudit<'a> {
    fn new(history: &'a AccountHistory, users: &'a [Value], losses: &'a [Loss]) -> Self {
        let by_id = users.iter().filter_map(|user| Some((user["user_id"].as_str()?, user))).collect();
        Self { history, users, by_id, losses, problems: Vec::new() }
    }

    /// Returns the violations.
    fn run(mut self) -> Vec<String> {
        let names = self.check_unique_names();
        self.check_deleted();
        // A request with an unknown outcome can have deleted a user, or taken its name.
        if !self.history.uncertain {
            self.check_created();
            self.check_names_kept(&names);
        }
        self.check_fields();
        self.check_last_administrator();
        self.problems
    }

    /// Also returns all names, in lower case.
    fn check_unique_names(&mut self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for user in self.users {
            let name = user["username"].as_str().unwrap_or_default().to_lowercase();
            if !names.insert(name.clone()) {
                self.problems.push(format!("two users are called {name}"));
            }
        }
        names
    }

    fn check_deleted(&mut self) {
        for (id, ack) in &self.history.deleted {
            if self.by_id.contains_key(id.as_str()) && !ack.is_excused(self.losses) {
                self.problems.push(format!("deleted user {id} exists"));
            }
        }
    }

    /// Each created user exists under its name. The loser of a conflict gets a suffix after `~`.
    fn check_created(&mut self) {
        for (id, (name, ack)) in &self.history.users {
            if self.history.deleted.contains_key(id) || ack.is_excused(self.losses) {
                continue;
            }
            match self.by_id.get(id.as_str()).map(|user| user["username"].as_str().unwrap_or_default()) {
                None => self.problems.push(format!("created user {name} ({id}) is missing")),
                Some(called) if called == name || called.starts_with(&format!("{name}~")) => {}
                Some(called) => self.problems.push(format!("the user {name} ({id}) is called {called}")),
            }
        }
    }

    /// One of the users that have asked for a name has it.
    fn check_names_kept(&mut self, names: &BTreeSet<String>) {
        for name in NAMES {
            let rivals: Vec<_> = self.history.users.iter().filter(|(_, (asked_for, _))| asked_for == name).collect();
            // The winner of a name may be deleted after the loser was renamed.
            let may_lack_winner = rivals
                .iter()
                .any(|&(id, (_, ack))| self.history.delete_attempts.contains(id) || ack.is_excused(self.losses));
            if !rivals.is_empty() && !may_lack_winner && !names.contains(name) {
                self.problems.push(format!("no user kept the name {name}"));
            }
        }
    }

    /// A field has one of the values that were sent, and is empty only if no write had to last.
    fn check_fields(&mut self) {
        for ((id, field), writes) in &self.history.changes {
            let Some(user) = self.by_id.get(id.as_str()) else { continue };
            let value = user[field].as_str().unwrap_or_default();
            if !value.is_empty() && !writes.iter().any(|write| write.value == value) {
                self.problems.push(format!("{field} of {id} is {value:?}, which was never written"));
            }

            let must_be_set = writes.iter().any(|write| write.ack.is_some_and(|ack| !ack.is_excused(self.losses)));
            if value.is_empty() && must_be_set {
                self.problems.push(format!("{field} of {id} was set but is empty"));
            }
        }
    }

    /// Two partitioned servers may each demote one administrator. A single server must keep the last.
    fn check_last_administrator(&mut self) {
        let history = self.history;
        let is_history_complete = history.first.len() == FIRST.len() && !history.uncertain && self.losses.is_empty();
        let demoting_servers: BTreeSet<usize> = history.demoted.values().map(|ack| ack.node).collect();
        if is_history_complete && demoting_servers.len() < 2 && !self.users.iter().any(is_administrator) {
            self.problems.push("a single server demoted the last administrator".to_owned());
        }
    }
}

fn is_administrator(user: &Value) -> bool {
    user["active"] == true && rows(&user["roles"]).any(|role| role == ADMINISTRATOR)
}

fn has_duplicate_name(user: &Value, users: &[Value]) -> bool {
    users.iter().filter(|other| other["username"] == user["username"]).count() > 1
}
