//! Writes, and the reads that ask a write's replicas whether they hold it.

use std::collections::BTreeSet;

use knot_engine::Instant;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{Client, collection_path, reads, text};
use crate::servers::{Answer, Request, Transport, joined, path};
use crate::swarm::history::marks::{self, LIST};
use crate::swarm::history::{Look, Reply, State, Write};
use crate::swarm::scenario::{Step, Verb};

/// Long enough to outlast a short partition, and shorter than the client's own timeout.
const REPLICAS_TIMEOUT_MS: u64 = 4_500;

pub(super) async fn write<R: Transport>(client: &Client<R>, id: usize, step: Step) {
    let (mut request, mut seen) = (request_for(&step), BTreeSet::new());
    if step.action == Verb::Delete {
        let read = reads::state(client, step.node, &reads::request_for(&step.target())).await;
        let Some(state) = read.ok().filter(State::exists) else { return };
        (request, seen) = (request.with("if-match", &format!("\"{}\"", state.etag)), state.all_marks());
    }
    let (request, token_of) = client.with_options(&step, request);
    let index = {
        let (writes, sent) = (&mut client.history.get().writes, client.now());
        writes.push(Write { id, step: step.clone(), sent, token_of, seen, reply: None, witnesses: Vec::new() });
        writes.len() - 1
    };
    let reply = client.ask(step.node, &request).await.ok().and_then(|answer| reply(&step, answer, client.now()));
    let has_witnesses = step.action.leaves_mark() && reply.as_ref().is_some_and(|reply| reply.held_by > 0);
    client.history.get().writes[index].reply = reply;
    if has_witnesses {
        let witnesses = witnesses(client, &step).await;
        client.history.get().writes[index].witnesses = witnesses;
    }
}

fn request_for(step: &Step) -> Request {
    let mut query = Vec::new();
    query.extend((step.w > 0).then(|| format!("w={}&timeout={REPLICAS_TIMEOUT_MS}", step.w)));
    query.extend(step.ttl_s.map(|ttl_s| format!("ttl={ttl_s}s")));
    let (query, field) = (query.join("&"), json!({ marks::field(step.mark): true }));
    let document = format!("{}?{query}", path(&step.target()));
    let patch = |kind: &str, body: &Value| Request::json("PATCH", &document, body).with("content-type", kind);
    let mut request = match step.action {
        Verb::Set => patch("application/merge-patch+json", &field),
        Verb::Bulk => {
            let path = format!("{}?mode=merge&{query}", collection_path(step.zone.as_deref(), &step.collection));
            Request::json("POST", &path, &json!({ "key": step.key, "value": field }))
        }
        Verb::Increment => {
            let (pointer, by) = marks::increment(step.mark);
            patch("application/vnd.knot.increment+json", &json!({ "pointer": pointer, "by": by }))
        }
        Verb::Append => {
            let add = json!([{ "op": "add", "path": format!("/{LIST}/-"), "value": step.mark }]);
            patch("application/json-patch+json", &add)
        }
        Verb::Create => Request::json("PUT", &document, &field).with("if-none-match", "*"),
        Verb::Renew => Request::json("PUT", &document, &json!({ "held": true })),
        Verb::Delete => Request::empty("DELETE", &document),
        Verb::Read | Verb::Query | Verb::Follow => unreachable!("{step:?} is no write"),
    };
    if step.keyed {
        request = request.with("idempotency-key", &format!("edit-{}", step.mark));
    }
    if step.conditional && matches!(step.action, Verb::Set | Verb::Increment | Verb::Append) {
        request = request.with("if-match", "*");
    }
    request
}

/// `None` if the response broke off.
fn reply(step: &Step, answer: Answer, at: Instant) -> Option<Reply> {
    let Answer { status, body, causal, .. } = answer;
    if step.action != Verb::Bulk || status != 200 {
        let held_by = body["held_by"].as_u64().and_then(|count| count.try_into().ok()).unwrap_or_default();
        let (changed, error) = (body["changed"] == true, text(&body["error"]));
        return (body.is_object()).then_some(Reply { at, status, changed, held_by, token: causal, error });
    }
    let lines: Vec<Value> = body.as_str()?.lines().filter_map(|line| line.parse().ok()).collect();
    let [record, summary] = &lines[..] else { return None };
    let status = record["status"].as_u64()?.try_into().ok()?;
    Some(Reply {
        at,
        status,
        changed: summary["unchanged"] == 0,
        held_by: if matches!(status, 200 | 201) { step.w } else { 0 },
        token: summary["causal"].as_str().map(str::to_owned),
        error: text(&record["error"]),
    })
}

/// A server can move an edit from its list into the document between the two reads of a look, so it gets a second one.
async fn witnesses<R: Transport>(client: &Client<R>, step: &Step) -> Vec<Look> {
    let mut servers = JoinSet::new();
    for node in client.swarm.holders(&step.target()).into_iter().filter(|node| *node != step.node) {
        let (client, target, mark) = (client.clone(), step.target(), step.mark);
        servers.spawn(async move {
            let request = reads::request_for(&target);
            let mut looks = vec![reads::look(&client, node, &target, &request).await];
            if looks[0].state.as_ref().is_ok_and(|state| !state.shows(mark)) {
                looks.push(reads::look(&client, node, &target, &request).await);
            }
            looks
        });
    }
    let mut looks = Vec::new();
    while let Some(server) = servers.join_next().await {
        looks.extend(joined(server));
    }
    looks
}
