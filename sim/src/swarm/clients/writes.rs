//! Writes, and the reads that ask a write's replicas whether they hold it.

use std::collections::BTreeSet;

use knot_engine::Instant;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{Client, collection_path, reads, text};
use crate::blackbox::{Answer, Request, joined, path, rows};
use crate::swarm::history::marks::{self, LIST, TITLE};
use crate::swarm::history::{Look, Reply, State, Write};
use crate::swarm::scenario::{BOARDS, Step, Verb};

/// Long enough to outlast a short partition, and shorter than the client's own timeout.
const REPLICAS_TIMEOUT_MS: u64 = 4_500;
const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";

/// A request, the marks that it takes away, and the body of a `put`.
type Prepared = (Request, BTreeSet<u32>, Option<Value>);

/// `None` if there is nothing to edit.
pub(super) async fn write(client: &Client, id: usize, step: Step) -> Option<()> {
    let (request, seen, body) = match blind(&step) {
        Some(request) => (request, BTreeSet::new(), None),
        None => informed(client, &step).await?,
    };
    let (mut request, token_of) = client.with_options(&step, request);
    if step.keyed {
        request = request.with("idempotency-key", &format!("edit-{}", step.mark));
    }
    if step.conditional && step.action.takes_condition() {
        request = request.with("if-match", "*");
    }
    let index = {
        let (writes, sent) = (&mut client.history.get().writes, client.now());
        writes.push(Write { id, step: step.clone(), sent, token_of, seen, body, reply: None, witnesses: Vec::new() });
        writes.len() - 1
    };
    let reply = client.ask(step.node, &request).await.ok().and_then(|answer| reply(&step, answer, client.now()));
    let has_witnesses = step.action.leaves_mark() && reply.as_ref().is_some_and(|reply| reply.held_by > 0);
    client.history.get().writes[index].reply = reply;
    if has_witnesses {
        let witnesses = witnesses(client, &step).await;
        client.history.get().writes[index].witnesses = witnesses;
    }
    Some(())
}

/// `None` if the write needs a read first.
#[expect(clippy::wildcard_enum_match_arm, reason = "the rest need a read, or are no writes")]
fn blind(step: &Step) -> Option<Request> {
    let field = json!({ marks::field(step.mark): true });
    Some(match step.action {
        Verb::Set => patch(step, MERGE_PATCH, &field),
        Verb::Extend => patch(step, MERGE_PATCH, &json!({})),
        Verb::Bulk => {
            let path =
                format!("{}?mode=merge&{}", collection_path(step.zone.as_deref(), &step.collection), query(step));
            Request::json("POST", &path, &json!({ "key": step.key, "value": field }))
        }
        Verb::Increment | Verb::Count => {
            let (pointer, by) = marks::increment(step.mark);
            patch(step, "application/vnd.knot.increment+json", &json!({ "pointer": pointer, "by": by }))
        }
        Verb::Append => {
            patch(step, JSON_PATCH, &json!([{ "op": "add", "path": format!("/{LIST}/-"), "value": step.mark }]))
        }
        Verb::Create => {
            // Concurrently created arrays merge if they start equal, and conflict otherwise. This covers both.
            let board = match step.mark % 4 {
                0 => json!({ LIST: [step.mark] }),
                _ => json!({ LIST: [], marks::field(step.mark): true }),
            };
            let value = if step.collection == BOARDS { board } else { field };
            Request::json("PUT", &url(step), &value).with("if-none-match", "*")
        }
        Verb::Renew => Request::json("PUT", &url(step), &json!({ "held": true })),
        _ => return None,
    })
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the rest need no read, or are no writes")]
async fn informed(client: &Client, step: &Step) -> Option<Prepared> {
    // A retry pretends that the client has not heard the response to its first attempt.
    let first = || {
        let history = client.history.get();
        let first = history.writes_to(step).find(|it| it.step.mark == step.mark)?;
        Some(first.acknowledged().and(first.body.clone()))
    };
    if let Some(body) = first() {
        return Some((Request::json("PUT", &url(step), body.as_ref()?), BTreeSet::new(), body));
    }
    let state =
        reads::state(client, step.node, &reads::request_for(&step.target())).await.ok().filter(State::exists)?;
    // Another attempt has been sent meanwhile, perhaps with another body.
    first().is_none().then_some(())?;
    let unchanged = |request: Request| request.with("if-match", &format!("\"{}\"", state.etag));
    let elements = state.value[LIST].as_array().map_or(&[][..], Vec::as_slice);
    let chosen = (step.mark as usize).checked_rem(elements.len()).map(|at| (format!("/{LIST}/{at}"), &elements[at]));
    Some(match step.action {
        Verb::Delete => (unchanged(Request::empty("DELETE", &url(step))), state.all_marks(), None),
        Verb::Title => {
            let conflicts = rows(&state.conflicts).filter(|conflict| conflict["pointer"] == format!("/{TITLE}"));
            let seen = conflicts.flat_map(reads::marks_in_conflict).chain(marks::in_field(TITLE, &state.value[TITLE]));
            (unchanged(patch(step, MERGE_PATCH, &json!({ TITLE: step.mark }))), seen.collect(), None)
        }
        Verb::Put => {
            let mut body = state.value.clone();
            body[LIST].as_array_mut()?.push(step.mark.into());
            (unchanged(Request::json("PUT", &url(step), &body)), BTreeSet::new(), Some(body))
        }
        Verb::Remove => {
            // While a first attempt has yet to arrive, the element can be there twice.
            let (_, element) = chosen?;
            let paths =
                (0..elements.len()).rev().filter(|at| elements[*at] == *element).map(|at| format!("/{LIST}/{at}"));
            let remove = |path| {
                [json!({ "op": "test", "path": path, "value": element }), json!({ "op": "remove", "path": path })]
            };
            let operations = paths.flat_map(remove).collect();
            (patch(step, JSON_PATCH, &operations), marks::in_field(LIST, element).into_iter().collect(), None)
        }
        Verb::Move => {
            let operations = json!([{ "op": "move", "from": chosen?.0, "path": format!("/{LIST}/0") }]);
            (patch(step, JSON_PATCH, &operations), BTreeSet::new(), None)
        }
        _ => unreachable!("{step:?} is no write that needs a read"),
    })
}

fn patch(step: &Step, kind: &str, body: &Value) -> Request {
    Request::json("PATCH", &url(step), body).with("content-type", kind)
}

fn url(step: &Step) -> String {
    format!("{}?{}", path(&step.target()), query(step))
}

fn query(step: &Step) -> String {
    let ttl = if step.action == Verb::Count { "initial_ttl" } else { "ttl" };
    let parameters = [
        (step.w > 0).then(|| format!("w={}&timeout={REPLICAS_TIMEOUT_MS}", step.w)),
        step.ttl_s.map(|ttl_s| format!("{ttl}={ttl_s}s")),
        matches!(step.action, Verb::Extend | Verb::Count).then(|| "recreate=true".to_owned()),
    ];
    parameters.into_iter().flatten().collect::<Vec<_>>().join("&")
}

/// `None` if the response broke off.
fn reply(step: &Step, answer: Answer, at: Instant) -> Option<Reply> {
    let token = answer.header("knot-causal").map(str::to_owned);
    let Answer { status, body, .. } = answer;
    if step.action != Verb::Bulk || status != 200 {
        let held_by = body["held_by"].as_u64().and_then(|count| count.try_into().ok()).unwrap_or_default();
        let (changed, error) = (body["changed"] == true, text(&body["error"]));
        let (created, total) = (body["created"] == true, body["total"].as_u64());
        return body.is_object().then_some(Reply { at, status, created, changed, total, held_by, token, error });
    }
    let lines: Vec<Value> = body.as_str()?.lines().filter_map(|line| line.parse().ok()).collect();
    let [record, summary] = &lines[..] else { return None };
    let status = record["status"].as_u64()?.try_into().ok()?;
    Some(Reply {
        at,
        status,
        created: status == 201,
        total: None,
        changed: summary["unchanged"] == 0,
        held_by: if matches!(status, 200 | 201) { step.w } else { 0 },
        token: summary["causal"].as_str().map(str::to_owned),
        error: text(&record["error"]),
    })
}

/// A server can move an edit from its list into the document between the two reads of a look, so it gets a second one.
async fn witnesses(client: &Client, step: &Step) -> Vec<Look> {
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
