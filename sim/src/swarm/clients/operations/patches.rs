//! The operation `patch`: reads a document, sends an edit that suits its state, and reads it again.

use knot_engine::ChangeHash;
use knot_engine::documents::{Conflict, ConflictValue};
use serde_json::Value;

use crate::checker::ChangeLinks;
use crate::checker::convergence::Seen;
use crate::harness::{Answer, Request, path};
use crate::models::edits::{self, Base};
use crate::scenario::{DocumentKind, Target};
use crate::swarm::clients::Client;
use crate::swarm::history::operations::{ChangeGraph, Observation, Patch, parse_document};

/// Reads, edits and reads again. Gives up if the first read fails.
pub(super) async fn edit(client: Client, index: usize) {
    let scenario = &client.swarm.scenario;
    let operation = &scenario.operations[index];
    let node = operation.node;
    let target = &operation.target;
    let base = match observe(&client, node, target).await {
        Some(Seen { etag: Some(etag), value: Some(value), .. }) => Base::Present(etag, value),
        Some(Seen { etag: Some(etag), .. }) => Base::Deleted(etag),
        Some(_) => Base::Nothing,
        None => return,
    };

    let drawn = edits::draw_edit(scenario, operation, &base, DocumentKind::Automerge);
    let request = Request::edit(target, edits::request(&drawn, operation));
    {
        let operations = &mut client.history.lock().operations;
        operations.record_request(index, client.now());
        operations.patches.insert(index, Patch { base, drawn });
    }
    if let Ok(answer) = client.ask(node, &request).await {
        client.history.lock().operations.record_reply(index, client.now(), answer);
    }

    observe(&client, node, target).await;
}

/// Reads a document, and records the result for the checkers.
async fn observe(client: &Client, node: usize, target: &Target) -> Option<Seen> {
    let asked = client.now();
    let seen = read_with_conflicts(client, node, target).await.ok()?;
    let observation = Observation { node, target: target.clone(), asked, at: client.now(), seen: seen.clone() };
    client.history.lock().operations.observations.push(observation);
    Some(seen)
}

pub(super) async fn read_with_conflicts(client: &Client, node: usize, target: &Target) -> Result<Seen, String> {
    let request = Request::get(&format!("{}?conflicts=true", path(target)));
    let answer = client.ask(node, &request).await?;
    if answer.status != 200 {
        return parse_document(answer);
    }

    let body = answer.body.clone();
    let (Some(conflicts), Some(revived)) = (parse_conflicts(&body["conflicts"]), body["revived"].as_bool()) else {
        return Err(format!("malformed conflicts response: {body}"));
    };
    Ok(Seen { conflicts, revived, ..parse_document(Answer { body: body["value"].clone(), ..answer })? })
}

fn parse_conflicts(conflicts: &Value) -> Option<Vec<Conflict>> {
    conflicts.as_array()?.iter().map(parse_conflict).collect()
}

fn parse_conflict(conflict: &Value) -> Option<Conflict> {
    let mut values = Vec::new();
    for rival in conflict["values"].as_array()? {
        values.push(ConflictValue { value: rival.get("value")?.clone(), node: rival["node"].as_str()?.to_owned() });
    }
    Some(Conflict { pointer: conflict["pointer"].as_str()?.to_owned(), values })
}

pub(super) async fn history(client: &Client, node: usize, target: &Target) -> Result<ChangeGraph, String> {
    let request = Request::get(&format!("{}/history", path(target)));
    let answer = client.ask(node, &request).await?;
    match answer.status {
        200 => parse_history(&answer.body).ok_or_else(|| format!("malformed history: {}", answer.body)),
        404 => Ok(ChangeGraph::new()),
        status => Err(format!("{status} {}", answer.body)),
    }
}

fn parse_history(body: &Value) -> Option<ChangeGraph> {
    let mut history = ChangeGraph::new();
    for change in body["data"].as_array()? {
        let deps = change["deps"].as_array()?.iter().map(parse_hash).collect::<Option<_>>()?;
        history.push((parse_hash(&change["hash"])?, ChangeLinks { deps, is_delete: change["kind"] == "delete" }));
    }
    Some(history)
}

fn parse_hash(value: &Value) -> Option<ChangeHash> {
    value.as_str()?.parse().ok()
}
