//! Asks what `knot status` and `knot wait --in-sync` ask, and then reads from the peers to test the answer.

use std::time::Duration;

use knot_engine::Instant;
use serde_json::{Value, json};

use super::{Client, collection_path, reads};
use crate::harness::{path, rows};
use crate::swarm::history::{CompletenessAnswer, SyncClaim, TrimCount};
use crate::swarm::scenario::Step;

/// A server has announced a write to its leaves after this time.
const ANNOUNCED_WITHIN: Duration = Duration::from_millis(500);
/// A complete leaf has the writes that its server held this long ago: it pings every 5 s, and may then lag for 3 s.
const LEAF_LAG_MAX: Duration = Duration::from_secs(10);

/// Asks a machine when it last agreed with each peer, and reads the step's document on both sides.
pub(super) async fn compare(client: &Client, step: Step) {
    let sent = client.now();
    let Some(status) = read_status(client, step.node).await else { return };

    let target = step.target();
    let request = reads::request_for(&target);
    let own = reads::lookup(client, step.node, &target, &request).await;

    let holders = client.swarm.holders(&target);
    let nodes = &client.swarm.scenario.nodes;
    for peer in rows(&status["peers"]) {
        let Some(node) = holders.iter().copied().find(|node| peer["name"] == nodes[*node].name) else { continue };
        if own.is_on_leaf {
            ask_leaf_list(client, &step, node, &peer["name"]).await;
        }
        let Some(agreed) = last_agreement(peer, sent) else { continue };

        let theirs = reads::lookup(client, node, &target, &request).await;
        let claims = &mut client.history.lock().claims;
        claims.push(SyncClaim { step: step.clone(), agreed, author: step.node, lookup: theirs });

        if let Some(confirmed) = last_confirmation(peer, sent) {
            let agreed = if own.is_on_leaf {
                Instant::ZERO + confirmed.since(Instant::ZERO + ANNOUNCED_WITHIN)
            } else {
                confirmed
            };
            claims.push(SyncClaim { step: step.clone(), agreed, author: node, lookup: own.clone() });
        }
    }

    for scope in rows(&status["completeness"]) {
        let zone = scope["scope"].as_str().and_then(|scope| scope.strip_prefix("zone:")).map(str::to_owned);
        let step = Step { zone, ..step.clone() };
        let is_complete = scope["state"] == "complete";
        let is_ready_with_data = step.zone.is_none() && is_ready_with_data(client, step.node).await;
        let answer = CompletenessAnswer {
            step: step.clone(),
            at: sent,
            is_list: false,
            is_complete,
            is_ready_with_data,
            lookup: None,
        };
        record(client, answer).await;
        ask_list(client, step).await;
    }
}

/// Whether a server that may have started empty has received the first user, and is ready afterwards.
async fn is_ready_with_data(client: &Client, server: usize) -> bool {
    client.swarm.may_start_empty(server)
        && client.get(server, &format!("/api/users/{}", client.user(0).id)).await.is_ok()
        && client.get(server, "/readyz").await.is_ok()
}

/// Asks for a list of the step's collection, which has a flag unless the machine is complete.
async fn is_list_complete(client: &Client, step: &Step) -> Option<bool> {
    let path = format!("{}?values=false&limit=1", collection_path(step.zone.as_deref(), &step.collection));
    let page = client.get(step.node, &path).await.ok()?;
    Some(page["incomplete"] != true && page["unconfirmed"] != true)
}

/// A leaf whose list is complete claims to have the earlier writes of its server, which has that name.
async fn ask_leaf_list(client: &Client, step: &Step, server: usize, name: &Value) {
    let agreed = Instant::ZERO + client.now().since(Instant::ZERO + LEAF_LAG_MAX);
    if is_list_complete(client, step).await != Some(true) {
        return;
    }

    let target = step.target();
    let lookup = reads::lookup(client, step.node, &target, &reads::request_for(&target)).await;
    let has_stayed = read_status(client, step.node).await.is_some_and(|status| status["peers"][0]["name"] == *name);
    if has_stayed {
        client.history.lock().claims.push(SyncClaim { step: step.clone(), agreed, author: server, lookup });
    }
}

async fn ask_list(client: &Client, step: Step) {
    let at = client.now();
    let Some(is_complete) = is_list_complete(client, &step).await else { return };
    record(
        client,
        CompletenessAnswer { step, at, is_list: true, is_complete, is_ready_with_data: false, lookup: None },
    )
    .await;
}

/// Records an answer. If the server calls itself complete, this first reads the step's document there.
async fn record(client: &Client, mut answer: CompletenessAnswer) {
    let has_writes = client.history.lock().writes_to(&answer.step).next().is_some();
    if (answer.is_complete || answer.is_ready_with_data) && has_writes {
        let target = answer.step.target();
        answer.lookup = Some(reads::lookup(client, answer.step.node, &target, &reads::request_for(&target)).await);
    }
    client.history.lock().completeness.push(answer);
}

/// The machine's status, in the form of `/api/cluster/sync`. A connected leaf has one peer, which is its server.
async fn read_status(client: &Client, node: usize) -> Option<Value> {
    if !client.swarm.is_leaf(node) {
        return client.get(node, "/api/cluster/sync").await.ok();
    }

    let status = client.get(node, "/api/leaf").await.ok()?;
    if status["connected"] != true {
        return None;
    }
    let name = status["server"].as_str()?.strip_prefix("http://")?.split(':').next();
    let agreed = (status["synced"] == true).then_some(&status["agreed_ms_ago"]);
    let server = json!({ "name": name, "agreed_ms_ago": agreed, "confirmed_ms_ago": status["confirmed_ms_ago"] });
    Some(json!({ "peers": [server] }))
}

/// The peer has all writes that the asked machine had at this time.
pub(super) fn last_agreement(peer: &Value, sent: Instant) -> Option<Instant> {
    time_of(&peer["agreed_ms_ago"], sent).max(last_confirmation(peer, sent))
}

/// The asked machine also has all writes that the peer had at this time. An agreement does not prove that, because it
/// rests on the peer's last report.
pub(super) fn last_confirmation(peer: &Value, sent: Instant) -> Option<Instant> {
    time_of(&peer["confirmed_ms_ago"], sent)
}

/// The age counts from the request's start, so the result is never too late.
fn time_of(ms_ago: &Value, sent: Instant) -> Option<Instant> {
    let since_start = sent.since(Instant::ZERO).checked_sub(Duration::from_millis(ms_ago.as_u64()?))?;
    Some(Instant::ZERO + since_start)
}

/// Records how many changes of the step's document the server has trimmed.
pub(super) async fn count_trimmed(client: &Client, step: Step) {
    let at = client.now();
    let path = format!("{}/history?limit=1", path(&step.target()));
    let Ok(page) = client.get(step.node, &path).await else { return };
    if let Some(changes) = page["start"].as_u64() {
        client.history.lock().trimmed.push(TrimCount { step, at, changes });
    }
}
