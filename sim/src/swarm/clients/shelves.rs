//! A user with a quota writes to a collection with a schema, without regard to either.

use serde_json::{Value, json};

use super::set_up::{PASSWORD, create, send};
use super::{Client, text};
use crate::blackbox::{Answer, Request};
use crate::swarm::history::shelves::{BYTES_MAX, DELETABLE, DOCUMENTS_MAX, NUMBER_MAX, Shelves, Stocking, TAGS_MAX};
use crate::swarm::scenario::{SHELVES, Step};

pub(super) async fn set_up(client: &Client) -> Result<(), String> {
    let fields = json!({ "n": { "maximum": NUMBER_MAX }, "tags": { "maxItems": TAGS_MAX } });
    let schema = json!({ "required": ["n"], "properties": fields });
    send(client, "PUT", &format!("/api/collections/{SHELVES}/schema"), schema).await?;
    let grant =
        json!({ "collection": SHELVES, "access": "write", "max_documents": DOCUMENTS_MAX, "max_bytes": BYTES_MAX });
    let role = create(client, "role", json!({ "name": "clerk", "grants": [grant] })).await?;
    let mut login = json!({ "email": "clerk@example.org", "password": PASSWORD });
    let request = login.clone();
    (login["username"], login["roles"]) = (json!("clerk"), json!([role]));
    create(client, "user", login).await?;
    let session = send(client, "POST", "/api/auth", request).await?;
    *client.clerk.get() = text(&session["token"]);
    Ok(())
}

pub(super) async fn stock(client: &Client, step: Step) -> Result<(), String> {
    let before = look(client, step.node).await?;
    let held = before.documents.get(&step.key);
    let (request, wanted) = edit(&step, held.map(|(_, value)| value.clone()));
    let request = match held {
        Some((etag, _)) => request.with("if-match", &format!("\"{etag}\"")),
        None => request.with("if-none-match", "*"),
    };
    let request = if client.swarm.is_leaf(step.node) { request } else { request.by(&client.clerk.get()) };
    let Answer { status, body, .. } = client.ask(step.node, &request).await?;
    let after = look(client, step.node).await?;
    client.history.get().stockings.push(Stocking { step, at: client.now(), before, wanted, status, body, after });
    Ok(())
}

/// The last digit of the mark chooses the edit, and the others are its number.
fn edit(step: &Step, held: Option<Value>) -> (Request, Option<Value>) {
    let (path, number) = (format!("/api/documents/{SHELVES}/{}", step.key), u64::from(step.mark / 10));
    let patch =
        |kind, body| Request::json("PATCH", &path, &body).with("content-type", &format!("application/{kind}+json"));
    let (kind, mut value) = held.map_or((0, Value::Null), |value| (step.mark % 10, value));
    let request = match (kind, value["tags"].as_array().cloned()) {
        (1..=3, _) if step.key == DELETABLE => return (Request::empty("DELETE", &path), None),
        (4 | 5, _) => {
            value["n"] = (value["n"].as_u64().unwrap_or(0) + number / 2).into();
            patch("vnd.knot.increment", json!({ "pointer": "/n", "by": number / 2 }))
        }
        (6..=8, Some(tags)) => {
            value["tags"] = tags.into_iter().chain([number.into()]).collect();
            patch("json-patch", json!([{ "op": "add", "path": "/tags/-", "value": number }]))
        }
        (9, _) => {
            let field = if number.is_multiple_of(2) { "n" } else { "tags" };
            value.as_object_mut().and_then(|fields| fields.remove(field));
            patch("merge-patch", json!({ field: null }))
        }
        _ => {
            value = json!({ "n": number, "tags": [] });
            Request::json("PUT", &path, &value)
        }
    };
    (request, Some(value))
}

async fn look(client: &Client, node: usize) -> Result<Shelves, String> {
    let has_schema = client.get(node, &format!("/api/collections/{SHELVES}")).await?["schema"].is_object();
    let rows = client.pages(node, &format!("/api/documents/{SHELVES}?values=true")).await?;
    let documents = rows.iter().map(|row| (text(&row["key"]), (text(&row["etag"]), row["value"].clone()))).collect();
    Ok(Shelves { has_schema, documents })
}
