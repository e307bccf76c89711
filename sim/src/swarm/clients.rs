//! Sends a scenario's requests over HTTP, and records the responses in the history.

mod audit;
mod feed;
mod reads;
mod set_up;
mod writes;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

pub(crate) use self::set_up::Origin;
use super::history::{History, View};
use super::scenario::{Step, Swarm, Verb};
use crate::servers::{Answer, Request, Transport, joined, rows};
use crate::shared::Shared;

const VIEW_INTERVAL: Duration = Duration::from_millis(400);

/// What every request needs.
#[derive(Clone)]
struct Client<R> {
    transport: R,
    swarm: Arc<Swarm>,
    history: Shared<History>,
    /// The user's API token.
    user_token: Arc<str>,
}

/// Prepares the cluster, sends the requests, and reads the final state. `connect` configures a leaf before its start.
pub(crate) async fn run<R: Transport>(
    transport: R,
    swarm: Arc<Swarm>,
    history: Shared<History>,
    connect: impl Fn(usize, &Origin),
) -> Result<(), String> {
    swarm.check()?;
    let mut client = Client { transport, swarm, history, user_token: "".into() };
    client.user_token = set_up::set_up(&client, connect).await?.into();
    tokio::select! {
        biased;
        never = watch_members(&client) => match never {},
        () = send_all(&client) => {}
    }
    let end = audit::audit(&client).await;
    client.history.get().end = Some(end);
    Ok(())
}

async fn send_all<R: Transport>(client: &Client<R>) {
    let (mut requests, followed) = (JoinSet::new(), Shared::new(BTreeSet::new()));
    for (id, step) in client.swarm.workload.requests.iter().cloned().enumerate() {
        client.sleep_until_ms(step.at_ms).await;
        let (client, followed) = (client.clone(), followed.clone());
        requests.spawn(async move {
            match step.action {
                Verb::Read => reads::read(&client, id, step).await,
                Verb::Query => drop(reads::query(&client, step).await),
                // Each collection has one reader.
                Verb::Follow if followed.get().insert(step.collection.clone()) => {
                    feed::follow(&client, step.node, &step.collection).await;
                    followed.get().remove(&step.collection);
                }
                Verb::Follow => {}
                Verb::Set | Verb::Bulk | Verb::Increment | Verb::Append | Verb::Create | Verb::Delete | Verb::Renew => {
                    writes::write(&client, id, step).await;
                }
            }
        });
    }
    while let Some(request) = requests.join_next().await {
        joined(request);
    }
    client.sleep_until_ms(client.swarm.stage.quiet_at_ms).await;
}

/// The promises of expiry depend on which members each server counts as live.
async fn watch_members<R: Transport>(client: &Client<R>) -> Infallible {
    let has_leases = client.swarm.workload.requests.iter().any(|step| step.action == Verb::Renew);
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

impl<R: Transport> Client<R> {
    fn now(&self) -> Instant {
        self.transport.now()
    }

    async fn sleep_until_ms(&self, at_ms: u64) {
        sleep(Instant::from_micros(at_ms * 1_000).since(self.now())).await;
    }

    /// Boxed, because every future that asks would otherwise hold and compile a copy.
    async fn ask(&self, node: usize, request: &Request) -> Result<Answer, String> {
        Box::pin(request.ask(&self.transport, node)).await.map_err(|error| error.to_string())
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

    /// Adds the step's credential and causal token. Returns the write that the token comes from.
    fn with_options(&self, step: &Step, mut request: Request) -> (Request, Option<usize>) {
        // Tokens of either kind do not pass between a leaf and its cluster.
        let issuer = |node: usize| self.swarm.is_leaf(node).then_some(node);
        if step.user && issuer(step.node).is_none() {
            request = request.by(&self.user_token);
        }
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
