//! Carries out a scenario's steps over HTTP, and records the responses in the history.

mod audit;
mod feed;
mod logins;
mod operator;
mod own;
mod reads;
mod rights;
mod secrets;
mod set_up;
mod shelves;
mod status;
mod window;
mod writes;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::operator::Operator;
pub(crate) use self::own::Program;
pub use self::own::{Cluster, Response, Workload};
use self::set_up::User;
use super::history::{History, View};
use super::scenario::{Credential, SET_UP_MS, Step, Swarm, Verb};
use super::site::{Link, Site};
use crate::blackbox::{self, Answer, Findings, Request, joined, rows};
use crate::checker::Invariant;
use crate::primitives::shared::Shared;

const VIEW_INTERVAL: Duration = Duration::from_millis(400);
const TRIES: u32 = 30;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// What every request needs.
#[derive(Clone)]
struct Client {
    site: Link,
    swarm: Arc<Swarm>,
    history: Shared<History>,
    /// Has the losses that faults have caused so far.
    findings: Shared<Findings>,
    users: Shared<Vec<User>>,
    /// The session of the user who has a quota.
    clerk: Shared<String>,
}

/// Prepares the cluster, carries out the steps, and reads the final state.
pub(crate) async fn run(
    site: Arc<dyn Site>,
    swarm: Arc<Swarm>,
    (history, findings): (Shared<History>, Shared<Findings>),
    programs: Vec<Box<dyn Program>>,
) {
    let client =
        Client { site: Link(site), swarm, history, findings, users: Shared::default(), clerk: Shared::default() };
    let stage = Arc::new(client.swarm.played().expanded());
    let ended = tokio::select! {
        biased;
        never = blackbox::operate(client.site.clone(), stage, client.findings.clone()) => match never {},
        ended = Box::pin(play(&client, &programs)) => ended,
    };
    client.history.get().losses = client.findings.get().losses().to_vec();
    if let Err(why) = ended {
        client.findings.get().violation(Invariant::Progress, client.now(), 0, format!("cannot set up: {why}"));
    }
}

async fn play(client: &Client, programs: &[Box<dyn Program>]) -> Result<(), String> {
    client.swarm.check()?;
    set_up::set_up(client).await?;
    client.sleep_until_ms(SET_UP_MS).await;
    let work = async {
        let (_, mut verdicts) = tokio::select! {
            biased;
            never = watch_members(client) => match never {},
            done = async { tokio::join!(biased; send_all(client), own::run_all(client, programs)) } => done,
        };
        let end = audit::audit(client).await;
        if end.is_ok() {
            Box::pin(logins::sign_on_at_end(client)).await;
            own::check_all(client, programs, &mut verdicts).await;
        }
        (end, verdicts)
    };
    let (end, verdicts) = tokio::select! {
        biased;
        never = secrets::watch_leaves(client) => match never {},
        done = work => done,
    };
    let history = &mut *client.history.get();
    (history.end, history.own) = (Some(end), verdicts);
    Ok(())
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the rest are the operator's")]
async fn send_all(client: &Client) {
    let (mut requests, followed, operator) = (JoinSet::new(), Shared::new(BTreeSet::new()), Operator::default());
    for (id, step) in client.swarm.steps.iter().cloned().enumerate() {
        client.sleep_until_ms(step.at_ms).await;
        let (client, followed, operator) = (client.clone(), followed.clone(), operator.clone());
        requests.spawn(async move {
            match step.action {
                Verb::Read => reads::read(&client, id, step).await,
                Verb::Query => drop(reads::query(&client, step).await),
                // Each view of a collection has one reader.
                Verb::Follow if followed.get().insert((step.collection.clone(), step.view)) => {
                    let has_window = client.swarm.settings.earlier.is_empty() && step.at_ms.is_multiple_of(2);
                    let window = async { has_window.then(|| Box::pin(window::follow(&client, &step)))?.await };
                    tokio::join!(feed::follow(&client, step.node, &step.collection, step.view), window);
                    followed.get().remove(&(step.collection, step.view));
                }
                Verb::Follow => {}
                Verb::Status => drop(status::compare(&client, step).await),
                Verb::History => drop(status::count_trimmed(&client, step).await),
                Verb::Note | Verb::Brief => secrets::write(&client, &step).await,
                Verb::Stock => drop(shelves::stock(&client, step).await),
                Verb::Peek => secrets::peek(&client, &step).await,
                _ if step.concerns_logins() => drop(Box::pin(logins::act(&client, &step)).await),
                verb if verb.changes_rights() => rights::change(&client, &step).await,
                verb if verb.is_write() => drop(writes::write(&client, id, step).await),
                _ => operator.act(&client, step).await,
            }
        });
    }
    while let Some(request) = requests.join_next().await {
        joined(request);
    }
    client.sleep_until_ms(client.swarm.stage.quiet_at_ms).await;
}

/// The promises of expiry depend on which members each server counts as live.
async fn watch_members(client: &Client) -> Infallible {
    let has_leases = client.swarm.has_step(Verb::is_renewal);
    let mut watchers = JoinSet::<Infallible>::new();
    for (node, client) in client.swarm.servers().filter(|_| has_leases).map(|node| (node, client.clone())) {
        watchers.spawn(async move {
            loop {
                if let Ok(members) = client.get(node, "/api/cluster").await {
                    let with = |statuses: &'static [&str]| {
                        rows(&members["data"])
                            .filter(move |member| statuses.iter().any(|status| member["status"] == *status))
                    };
                    let live = with(&["alive", "suspect"]).map(|member| text(&member["name"])).collect();
                    client.history.get().views.push(View { at: client.now(), live, failed: with(&["failed"]).count() });
                }
                sleep(VIEW_INTERVAL).await;
            }
        });
    }
    match watchers.join_next().await {
        Some(watcher) => joined(watcher),
        None => std::future::pending().await,
    }
}

impl Client {
    fn now(&self) -> Instant {
        self.site.0.now()
    }

    async fn sleep_until_ms(&self, at_ms: u64) {
        sleep(Instant::from_micros(at_ms * 1_000).since(self.now())).await;
    }

    /// Boxed, because every future that asks would otherwise hold and compile a copy.
    async fn ask(&self, node: usize, request: &Request) -> Result<Answer, String> {
        Box::pin(request.ask(&self.site, node)).await.map_err(|error| error.to_string())
    }

    /// The body of a successful response.
    async fn send(&self, node: usize, request: &Request) -> Result<Value, String> {
        match self.ask(node, request).await? {
            Answer { status: 200..300, body, .. } => Ok(body),
            Answer { status, body, .. } => Err(format!("{status} {body}")),
        }
    }

    async fn get(&self, node: usize, path: &str) -> Result<Value, String> {
        self.send(node, &Request::get(path)).await.map_err(|why| format!("{path}: {why}"))
    }

    /// All rows of a list. `path` has a query, which may be empty.
    async fn pages(&self, node: usize, path: &str) -> Result<Vec<Value>, String> {
        let (mut all, mut next, mut asked) = (Vec::new(), path.to_owned(), BTreeSet::new());
        while asked.insert(next.clone()) {
            let page = self.get(node, &next).await?;
            all.extend(rows(&page["data"]).cloned());
            if page["next"].is_null() {
                return Ok(all);
            }
            next = format!("{path}&after={}", page["next"].to_string().trim_matches('"'));
        }
        Err(format!("the page {next} repeats"))
    }

    /// Repeats a request for a few seconds. The server may still be starting.
    async fn insist(&self, node: usize, request: &Request) -> Result<Value, String> {
        for _ in 1..TRIES {
            if let Ok(body) = self.send(node, request).await {
                return Ok(body);
            }
            sleep(RETRY_INTERVAL).await;
        }
        self.send(node, request).await.map_err(|why| format!("n{node} answers {request:?} with {why}"))
    }

    fn user(&self, user: usize) -> User {
        self.users.get()[user].clone()
    }

    fn with_credential(&self, step: &Step, request: Request) -> Request {
        match step.by {
            _ if self.swarm.is_leaf(step.node) => request,
            Credential::Admin => request,
            Credential::Token => request.by(&self.user(step.user).token),
            Credential::Session => request.by(&self.user(step.user).session),
        }
    }

    /// Adds the step's credential and causal token. Returns the write that the token comes from.
    fn with_options(&self, step: &Step, mut request: Request) -> (Request, Option<usize>) {
        // Tokens of either kind do not pass between a leaf and its cluster.
        let issuer = |node: usize| self.swarm.is_leaf(node).then_some(node);
        request = self.with_credential(step, request);
        let history = self.history.get();
        let source = history.writes.iter().enumerate().rev().find_map(|(index, write)| {
            let fits = step.after == Some(write.step.mark) && issuer(write.step.node) == issuer(step.node);
            Some((index, write.acknowledged()?.token.as_ref().filter(|_| fits && write.step.has_same_document(step))?))
        });
        match source {
            Some((index, token)) => (request.with("knot-causal", token), Some(index)),
            None => (request, None),
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn collection_path(zone: Option<&str>, collection: &str) -> String {
    zone.map_or_else(
        || format!("/api/documents/{collection}"),
        |zone| format!("/api/zones/{zone}/documents/{collection}"),
    )
}
