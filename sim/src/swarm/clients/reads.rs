//! Reads of documents, queries, and the lists of unplaced and refused edits.

use serde_json::Value;

use super::{Client, collection_path, text};
use crate::blackbox::{Answer, Request, path, rows};
use crate::scenario::Target;
use crate::swarm::history::marks::{self, LIST};
use crate::swarm::history::{Listed, Look, Query, Read, State};
use crate::swarm::scenario::{LEASES, LEDGERS, Mistake, Step};

pub(super) async fn read(client: &Client, id: usize, step: Step) {
    let target = step.target();
    // Only a read without conflicts uses the stored value. Boards and jobs can hide an edit in a conflict.
    let is_plain = step.at_ms.is_multiple_of(2) && [LEDGERS, LEASES].contains(&step.collection.as_str());
    let request = if is_plain { Request::get(&path(&target)) } else { request_for(&target) };
    let (request, token_of) = client.with_options(&step, request);
    let look = look(client, step.node, &target, &request).await;
    client.history.get().reads.push(Read { id, step, token_of, look });
}

/// `None` if a request fails, or the array is empty.
pub(super) async fn query(client: &Client, step: Step) -> Option<()> {
    let request = request_for(&step.target());
    let before = state(client, step.node, &request).await.ok()?;
    let element = rows(&before.value[LIST]).last()?.as_u64()?;
    let path = format!("{}?where={LIST}.cs.{element}", collection_path(step.zone.as_deref(), &step.collection));
    let (rows, at) = (client.pages(step.node, &path).await.ok()?, client.now());
    let after = state(client, step.node, &request).await.ok()?;
    client.history.get().queries.push(Query { step, at, element, etags: [before.etag, after.etag], rows });
    Some(())
}

pub(super) fn request_for(target: &Target) -> Request {
    Request::get(&format!("{}?conflicts=true", path(target)))
}

pub(super) async fn look(client: &Client, node: usize, target: &Target, request: &Request) -> Look {
    let sent = client.now();
    let (state, answered) = (state(client, node, request).await, client.now());
    let listed = listed(client, node, Some(target)).await.ok();
    Look { node, is_on_leaf: client.swarm.is_leaf(node), sent, answered, state, listed }
}

pub(super) async fn state(client: &Client, node: usize, request: &Request) -> Result<State, String> {
    let answer = client.ask(node, request).await?;
    let expires_in_s = answer.header("knot-expires-in").and_then(|seconds| seconds.parse().ok());
    let Answer { status, etag, mut body, .. } = answer;
    let etag = etag.unwrap_or_default().trim_matches('"').to_owned();
    match status {
        200 if body["value"].is_object() => {
            let in_conflicts = rows(&body["conflicts"]).flat_map(marks_in_conflict).collect();
            let (value, conflicts) = (body["value"].take(), body["conflicts"].take());
            Ok(State { status, etag, marks: marks::of(&value), value, conflicts, in_conflicts, expires_in_s })
        }
        200 if body.is_object() => {
            Ok(State { status, etag, marks: marks::of(&body), value: body, expires_in_s, ..State::default() })
        }
        404 | 410 => Ok(State { status, etag, ..State::default() }),
        _ => Err(format!("{status} {}", body["error"])),
    }
}

pub(super) fn marks_in_conflict(conflict: &Value) -> Vec<u32> {
    let field = conflict["pointer"].as_str().and_then(|pointer| pointer.split('/').nth(1)).unwrap_or_default();
    rows(&conflict["values"]).flat_map(|rival| marks::in_field(field, &rival["value"])).collect()
}

/// The entries of one document, or of all.
pub(super) async fn listed(client: &Client, node: usize, target: Option<&Target>) -> Result<Vec<Listed>, String> {
    let is_leaf = client.swarm.is_leaf(node);
    if is_leaf && client.swarm.has_mistake(Mistake::RefusalsHidden) {
        return Ok(Vec::new());
    }
    let entries = if is_leaf { client.pages(node, "/api/leaf/refused?").await } else { unplaced(client, node).await };
    let mut listed = Vec::new();
    for mut entry in entries? {
        let document = if is_leaf {
            format!("global/{}/{}", text(&entry["collection"]), text(&entry["key"]))
        } else {
            text(&entry["document"])
        };
        if target.is_some_and(|target| target.id().to_string() != document) {
            continue;
        }
        if !is_leaf {
            match client.get(node, &format!("/api/cluster/unplaced/{}", entry["number"])).await {
                Ok(whole) => entry = whole,
                // No client may read a password.
                Err(_) if document.starts_with("global/knot.") => {}
                Err(why) => return Err(why),
            }
        }
        listed.push(Listed { node, document, is_pending: entry["reason"] == "pending", value: entry["value"].take() });
    }
    Ok(listed)
}

/// The first release trims nothing, so it has no such list.
pub(super) async fn unplaced(client: &Client, server: usize) -> Result<Vec<Value>, String> {
    let is_earlier = client.swarm.settings.earlier.contains(&client.swarm.stage.nodes[server].name);
    if is_earlier && client.ask(server, &Request::get("/api/cluster/unplaced")).await?.status == 404 {
        return Ok(Vec::new());
    }
    client.pages(server, "/api/cluster/unplaced?").await
}
