//! The clients' reads and queries. They record what they see in the history, which the checkers judge later.
//!
//! An edit is *listed* if a server reports it as unplaced, or a leaf as refused. Such an edit can be missing from its
//! document without being lost, so a read fetches that list too.
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.
//!
//! Each workload has its own documents: *ledgers* only grow; *leases* expire unless a client renews them.

use serde_json::Value;

use super::{CausalToken, Client, collection_path, text};
use crate::harness::{Answer, Request, path, rows};
use crate::scenario::Target;
use crate::scenario::bugs::PlantedBug;
use crate::swarm::history::marks::{self, LIST};
use crate::swarm::history::{DocumentState, ListedEdit, Lookup, Query, Read};
use crate::swarm::scenario::{LEASES, LEDGERS, Step};

/// Reads the step's document, and records the result. `id` is the step's index in the scenario.
pub(super) async fn read(client: &Client, id: usize, step: Step) {
    let target = step.target();

    // A server answers from its stored value only if the read does not ask for conflicts, so some reads must not ask.
    // That suits only ledgers and leases: in any other document, an edit may be visible only in a conflict.
    let needs_conflicts = ![LEDGERS, LEASES].contains(&step.collection.as_str());
    // The step's time serves as a coin toss.
    let omits_conflicts = !needs_conflicts && step.at_ms.is_multiple_of(2);
    let request = if omits_conflicts { Request::get(&path(&target)) } else { request_for(&target) };
    let token = client.causal_token(&step, |write| Some(write.mark) == step.after);
    let other_token = token.as_ref().and_then(|first| other_server_token(client, &step, first));
    let request = client.with_options(&step, request, token.iter().chain(&other_token));
    let [token_of, other_token_of] = [token, other_token].map(|token| token.map(|token| token.write));

    let lookup = lookup(client, step.node, &target, &request).await;
    let is_unknown = lookup.state.as_ref().is_ok_and(|state| state.status == 404);

    let index = {
        let reads = &mut client.history.lock().reads;
        reads.push(Read { id, step: step.clone(), token_of, other_token_of, lookup, is_denied_twice: false });
        reads.len() - 1
    };
    if is_unknown && client.swarm.is_leaf(step.node) && step.collection == LEDGERS {
        let is_denied = is_denied_by_healthy_leaf(client, step.node, &request).await;
        client.history.lock().reads[index].is_denied_twice = is_denied;
    }
}

/// A client with parallel requests sends several tokens. The step's time serves as a die.
fn other_server_token(client: &Client, step: &Step, first: &CausalToken) -> Option<CausalToken> {
    if step.collection != LEDGERS || step.at_ms.is_multiple_of(3) || client.swarm.has_earlier_release() {
        return None;
    }
    let server = client.history.lock().writes[first.write].step.node;
    client.causal_token(step, |write| write.node != server)
}

async fn is_denied_by_healthy_leaf(client: &Client, leaf: usize, request: &Request) -> bool {
    let status = client.get(leaf, "/api/leaf").await.unwrap_or_default();
    let is_healthy = status["connected"] == true && status["problem"].is_null();
    is_healthy && state(client, leaf, request).await.is_ok_and(|state| state.status == 404)
}

/// Queries for the last element of the document's array. Records nothing if a request fails, or the array is empty.
///
/// It reads the document before and after the query. If both ETags are equal, the query must return that version.
pub(super) async fn query(client: &Client, step: Step) {
    let request = request_for(&step.target());
    let Ok(before) = state(client, step.node, &request).await else { return };
    let Some(element) = rows(&before.value[LIST]).last().and_then(Value::as_u64) else { return };

    let path = format!("{}?where={LIST}.cs.{element}", collection_path(step.zone.as_deref(), &step.collection));
    let Ok(rows) = client.pages(step.node, &path).await else { return };
    let at = client.now();

    let Ok(after) = state(client, step.node, &request).await else { return };
    let query = Query { step, at, element, etag_before: before.etag, etag_after: after.etag, rows };
    client.history.lock().queries.push(query);
}

/// A GET of the document with its conflicts.
pub(super) fn request_for(target: &Target) -> Request {
    Request::get(&format!("{}?conflicts=true", path(target)))
}

/// Sends a GET of a document, and then asks the same machine for the document's listed edits.
pub(super) async fn lookup(client: &Client, node: usize, target: &Target, request: &Request) -> Lookup {
    let sent = client.now();
    let state = state(client, node, request).await;
    let answered = client.now();
    let listed = listed(client, node, Some(target)).await.ok();
    Lookup { node, is_on_leaf: client.swarm.is_leaf(node), sent, answered, state, listed }
}

/// Sends a GET of a document, and parses the response.
pub(super) async fn state(client: &Client, node: usize, request: &Request) -> Result<DocumentState, String> {
    let answer = client.ask(node, request).await?;
    let expires_in_s = answer.header("knot-expires-in").and_then(|seconds| seconds.parse().ok());
    let Answer { status, etag, mut body, .. } = answer;
    let etag = etag.unwrap_or_default().trim_matches('"').to_owned();

    match status {
        // With `conflicts=true`, the document is in the field `value`.
        200 if body["value"].is_object() => {
            let in_conflicts = rows(&body["conflicts"]).flat_map(marks_in_conflict).collect();
            let value = body["value"].take();
            let conflicts = body["conflicts"].take();
            Ok(DocumentState {
                status,
                etag,
                marks: marks::in_document(&value),
                value,
                conflicts,
                in_conflicts,
                expires_in_s,
            })
        }
        200 if body.is_object() => Ok(DocumentState {
            status,
            etag,
            marks: marks::in_document(&body),
            value: body,
            expires_in_s,
            ..DocumentState::default()
        }),
        404 | 410 => Ok(DocumentState { status, etag, ..DocumentState::default() }),
        _ => Err(format!("{status} {}", body["error"])),
    }
}

/// The marks in all values of one conflict.
pub(super) fn marks_in_conflict(conflict: &Value) -> Vec<u32> {
    let field = conflict["pointer"].as_str().and_then(|pointer| pointer.split('/').nth(1)).unwrap_or_default();
    rows(&conflict["values"]).flat_map(|rival| marks::in_field(field, &rival["value"])).collect()
}

/// The machine's listed edits of one document, or of all documents if `target` is `None`.
pub(super) async fn listed(client: &Client, node: usize, target: Option<&Target>) -> Result<Vec<ListedEdit>, String> {
    let is_leaf = client.swarm.is_leaf(node);
    if is_leaf && client.swarm.has_planted_bug(PlantedBug::RefusalsHidden) {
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

        // Only the route for a single entry returns its value.
        if !is_leaf {
            match client.get(node, &format!("/api/cluster/unplaced/{}", entry["number"])).await {
                Ok(whole) => entry = whole,
                // No client may read some of the server's own records, such as passwords.
                Err(_) if document.contains("/knot.") => {}
                Err(why) => return Err(why),
            }
        }
        listed.push(ListedEdit {
            node,
            document,
            number: entry["number"].as_u64().unwrap_or_default(),
            is_pending: entry["reason"] == "pending",
            is_whole: entry["fields"].as_array().is_some_and(Vec::is_empty),
            has_only_losers: text(&entry["reason"]).contains("had lost a conflict"),
            value: entry["value"].take(),
        });
    }
    Ok(listed)
}

/// The rows of a server's list of unplaced edits.
pub(super) async fn unplaced(client: &Client, server: usize) -> Result<Vec<Value>, String> {
    // The first release trims nothing, so it has no such list.
    let is_earlier = client.swarm.settings.earlier.contains(&client.swarm.scenario.nodes[server].name);
    if is_earlier && client.ask(server, &Request::get("/api/cluster/unplaced")).await?.status == 404 {
        return Ok(Vec::new());
    }
    client.pages(server, "/api/cluster/unplaced?").await
}
