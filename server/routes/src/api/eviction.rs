//! Evicting and readmitting servers.
//!
//! An eviction is a replicated record, which holds the server's name and the reason. Readmitting the server deletes it.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use knot_api::build;
use knot_api::cluster::{EvictionRequest, MemberOutcome};
use knot_engine::documents::Edit;
use knot_engine::{EditRequest, NodeId, eviction_of};
use knot_node::handle::{ServerEngine, Submission};
use serde_json::{Map, Value};

use super::body;
use super::cluster::{MemberSelector, find};
use super::error::{ApiError, MemberError, RequestError};
use super::limits::REPLICAS_TIMEOUT_DEFAULT;
use super::query::{self, NoQuery};
use super::state::Shared;

const BAD_BODY: RequestError = RequestError::BadBody(
    "send {\"name\": \"n1\"} or {\"id\": \"<32 hexadecimal digits>\"}, optionally with a \"reason\"",
);

pub(super) async fn evict(
    State(api): State<Shared>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let (selector, reason) = parse_request(&api, &uri, &headers, body).await?;
    let (node, name) = evict_member(&api, selector, reason).await?;
    let outcome = build!(MemberOutcome { id: node.to_string(), name, status: "evicted".to_owned() });
    Ok(axum::Json(outcome).into_response())
}

/// Evicts a server. Returns its id, and its name if it is a known member.
pub async fn evict_member(
    api: &Shared,
    selector: MemberSelector,
    reason: Option<String>,
) -> Result<(NodeId, Option<String>), ApiError> {
    let (node, name) = api.handle.query(move |engine, _| find_evictable(engine, &selector)).await??;

    let mut value: Map<String, Value> = Map::new();
    if let Some(name) = &name {
        value.insert("name".to_owned(), name.clone().into());
    }
    if let Some(reason) = reason {
        value.insert("reason".to_owned(), reason.into());
    }
    edit_eviction(api, node, Edit::Put(value.into())).await?;
    Ok((node, name))
}

fn find_evictable(engine: &ServerEngine, selector: &MemberSelector) -> Result<(NodeId, Option<String>), MemberError> {
    let (node, name) = match (find(engine, selector), selector) {
        (Ok((node, name)), _) => (node, Some(name)),
        // An unknown id can be blocked before it joins.
        (Err(MemberError::Unknown), MemberSelector::Id(id)) => (*id, None),
        (Err(error), _) => return Err(error),
    };
    if node == engine.me().record.node {
        return Err(MemberError::ThisServer);
    }
    Ok((node, name))
}

pub(super) async fn readmit(
    State(api): State<Shared>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let (selector, _) = parse_request(&api, &uri, &headers, body).await?;
    let (node, name) = find_evicted(&api, &selector).await?;
    readmit_member(&api, node).await?;
    let outcome = build!(MemberOutcome { id: node.to_string(), name, status: "readmitted".to_owned() });
    Ok(axum::Json(outcome).into_response())
}

/// Returns the id and name of the one evicted server that `selector` names.
async fn find_evicted(api: &Shared, selector: &MemberSelector) -> Result<(NodeId, Option<String>), ApiError> {
    let mut found = Vec::new();
    for (node, current_name) in api.handle.query(|engine, _| evicted_with_names(engine)).await? {
        let name = name_of(api, &node).await?.or_else(|| current_name.clone());
        let is_match = match selector {
            // The current name matches too, because the recorded one may be outdated.
            MemberSelector::Name(wanted) => name.as_ref() == Some(wanted) || current_name.as_ref() == Some(wanted),
            MemberSelector::Id(id) => *id == node,
        };
        if is_match {
            found.push((node, name));
        }
    }

    match &found[..] {
        [] => Err(MemberError::NotEvicted.into()),
        [only] => Ok(only.clone()),
        several => Err(MemberError::Ambiguous(several.iter().map(|(node, _)| node.to_string()).collect()).into()),
    }
}

/// Lists the evicted servers, each with its current name if the member table has one.
fn evicted_with_names(engine: &ServerEngine) -> Vec<(NodeId, Option<String>)> {
    let name = |node: &NodeId| engine.member(node).map(|member| member.record.name.clone());
    engine.evicted().iter().map(|node| (*node, name(node))).collect()
}

pub async fn readmit_member(api: &Shared, node: NodeId) -> Result<(), ApiError> {
    edit_eviction(api, node, Edit::Delete).await
}

/// The name recorded at eviction.
pub async fn name_of(api: &Shared, node: &NodeId) -> Result<Option<String>, ApiError> {
    eviction_field(api, node, "name").await
}

/// The reason recorded at eviction.
pub async fn reason_of(api: &Shared, node: &NodeId) -> Result<Option<String>, ApiError> {
    eviction_field(api, node, "reason").await
}

async fn eviction_field(api: &Shared, node: &NodeId, field: &str) -> Result<Option<String>, ApiError> {
    let view = api.handle.read(eviction_of(node), false).await?.ok();
    Ok(view.and_then(|view| view.value.get(field).and_then(Value::as_str).map(str::to_owned)))
}

/// Returns the server that the request names, and the reason that it gives.
async fn parse_request(
    api: &Shared,
    uri: &Uri,
    headers: &HeaderMap,
    body: Body,
) -> Result<(MemberSelector, Option<String>), ApiError> {
    let NoQuery {} = query::parse(uri)?;
    let EvictionRequest { name, id, reason, .. } =
        serde_json::from_value(body::json(api, headers, body).await?).map_err(|_| BAD_BODY)?;
    Ok((MemberSelector::new(name, id).ok_or(BAD_BODY)?, reason))
}

async fn edit_eviction(api: &Shared, node: NodeId, edit: Edit) -> Result<(), ApiError> {
    let request = EditRequest { timeout: REPLICAS_TIMEOUT_DEFAULT, ..EditRequest::new(eviction_of(&node), edit) };
    api.handle.submit(request, Submission::InOrder(None)).await?.outcome?;
    Ok(())
}
