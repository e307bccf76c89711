//! A user with a quota writes to a collection with a schema, without regard to either.
//!
//! The documents called *shelves* have a schema and a quota. The step `stock` writes to a shelf.

use serde_json::{Value, json};

use super::set_up::{PASSWORD, create, send};
use super::{Client, text};
use crate::harness::{Answer, Request};
use crate::swarm::history::shelves::{BYTES_MAX, DELETABLE, DOCUMENTS_MAX, NUMBER_MAX, ShelfWrite, Shelves, TAGS_MAX};
use crate::swarm::scenario::{SHELVES, Step, Verb};

/// Gives the shelves their schema, and creates and logs in the user with the quota.
pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    let fields = json!({ "n": { "maximum": NUMBER_MAX }, "tags": { "maxItems": TAGS_MAX } });
    let schema = json!({ "required": ["n"], "properties": fields });
    send(client, "PUT", &format!("/api/collections/{SHELVES}/schema"), schema).await?;

    let role = create(client, "role", json!({ "name": "clerk", "grants": [grant_with_quota()] })).await?;

    let login = json!({ "email": "clerk@example.org", "password": PASSWORD });
    let mut user = login.clone();
    user["username"] = json!("clerk");
    user["roles"] = json!([role]);
    create(client, "user", user).await?;

    let session = send(client, "POST", "/api/auth", login).await?;
    *client.quota_session.lock() = text(&session["token"]);
    Ok(())
}

pub(super) fn grant_with_quota() -> Value {
    json!({ "collection": SHELVES, "access": "write", "max_documents": DOCUMENTS_MAX, "max_bytes": BYTES_MAX })
}

/// Writes a shelf between two lists of the collection. Records nothing if a response is missing.
pub(super) async fn stock(client: &Client, step: Step) {
    let Ok(before) = read_shelves(client, step.node).await else { return };
    let held = before.documents.get(&step.key);
    let (request, wanted) = edit(&step, held.map(|(_, value)| value.clone()));

    // The condition ensures that the machine judges the same old value as the checker.
    let request = match held {
        Some((etag, _)) => request.with("if-match", &format!("\"{etag}\"")),
        None => request.with("if-none-match", "*"),
    };
    let request = if client.swarm.is_leaf(step.node) { request } else { request.by(&client.quota_session.lock()) };
    let Ok(Answer { status, body, .. }) = client.ask(step.node, &request).await else { return };

    let Ok(after) = read_shelves(client, step.node).await else { return };
    client.history.lock().shelf_writes.push(ShelfWrite { step, at: client.now(), before, wanted, status, body, after });
}

/// Records what the first server holds in the end.
pub(super) async fn audit(client: &Client) {
    if client.swarm.has_step(|verb| verb == Verb::Stock) {
        let shelves = read_shelves(client, client.swarm.first_server()).await.ok();
        client.history.lock().final_shelves = shelves;
    }
}

/// Returns the step's request and the value that it asks for, which is `None` for a delete.
///
/// The last digit of the mark chooses the edit, and the other digits are its number. If that edit does not apply to the
/// shelf, the request is a PUT.
fn edit(step: &Step, held: Option<Value>) -> (Request, Option<Value>) {
    let path = format!("/api/documents/{SHELVES}/{}", step.key);
    let number = u64::from(step.mark / 10);
    let choice = if held.is_some() { step.mark % 10 } else { 0 };
    let mut value = held.unwrap_or_default();

    let request = match (choice, value["tags"].as_array().cloned()) {
        (1..=3, _) if step.key == DELETABLE => return (Request::empty("DELETE", &path), None),
        (4 | 5, _) => {
            value["n"] = (value["n"].as_u64().unwrap_or(0) + number / 2).into();
            patch(&path, "vnd.knot.increment", json!({ "pointer": "/n", "by": number / 2 }))
        }
        (6..=8, Some(tags)) => {
            value["tags"] = tags.into_iter().chain([number.into()]).collect();
            patch(&path, "json-patch", json!([{ "op": "add", "path": "/tags/-", "value": number }]))
        }
        (9, _) => {
            let field = if number.is_multiple_of(2) { "n" } else { "tags" };
            if let Some(fields) = value.as_object_mut() {
                fields.remove(field);
            }
            patch(&path, "merge-patch", json!({ field: null }))
        }
        _ => {
            value = json!({ "n": number, "tags": [] });
            Request::json("PUT", &path, &value)
        }
    };
    (request, Some(value))
}

fn patch(path: &str, kind: &str, body: Value) -> Request {
    Request::json("PATCH", path, &body).with("content-type", &format!("application/{kind}+json"))
}

async fn read_shelves(client: &Client, node: usize) -> Result<Shelves, String> {
    let has_schema = client.get(node, &format!("/api/collections/{SHELVES}")).await?["schema"].is_object();
    let rows = client.pages(node, &format!("/api/documents/{SHELVES}?values=true")).await?;
    let documents = rows.iter().map(|row| (text(&row["key"]), (text(&row["etag"]), row["value"].clone()))).collect();
    Ok(Shelves { has_schema, documents })
}
