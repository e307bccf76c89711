//! Evicting and readmitting servers.

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use knot_api::build;
use knot_api::cluster::{EvictionRequest, MemberOutcome};
use knot_engine::documents::Edit;
use knot_engine::{EditRequest, NodeId, Precondition, eviction_of};
use knot_node::handle::{ServerEngine, Submission};
use serde_json::{Map, Value};

use super::body;
use super::cluster::{MemberSelector, find};
use super::error::{ApiError, MemberError, RequestError};
use super::limits::REPLICAS_TIMEOUT_DEFAULT;
use super::query::{self, NoQuery};
use super::state::Shared;

const FORM: RequestError = RequestError::BadBody(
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

pub async fn evict_member(
    api: &Shared,
    selector: MemberSelector,
    reason: Option<String>,
) -> Result<(NodeId, Option<String>), ApiError> {
    let (node, name) = api
        .handle
        .query(move |engine, _| {
            let found = match (find(engine, &selector), &selector) {
                // An unknown id can be blocked before it joins.
                (Err(MemberError::Unknown), MemberSelector::Id(id)) => (*id, None),
                (found, _) => found.map(|(node, name)| (node, Some(name)))?,
            };
            if found.0 == engine.me().record.node { Err(MemberError::ThisServer) } else { Ok(found) }
        })
        .await??;
    let facts = [("name", name.clone()), ("reason", reason)];
    let value: Map<String, Value> =
        facts.into_iter().filter_map(|(key, fact)| Some((key.to_owned(), fact?.into()))).collect();
    change(api, node, Edit::Put(value.into())).await?;
    Ok((node, name))
}

pub(super) async fn readmit(
    State(api): State<Shared>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let (selector, _) = parse_request(&api, &uri, &headers, body).await?;
    // Also match the current name: the recorded name may be missing or outdated.
    let named = |engine: &ServerEngine, _| {
        let name = |node: &NodeId| engine.member(node).map(|member| member.record.name.clone());
        engine.evicted().iter().map(|node| (*node, name(node))).collect::<Vec<_>>()
    };
    let mut found = Vec::new();
    for (node, present) in api.handle.query(named).await? {
        let name = name_of(&api, &node).await?.or_else(|| present.clone());
        let is_match = match &selector {
            MemberSelector::Name(wanted) => name.as_ref() == Some(wanted) || present.as_ref() == Some(wanted),
            MemberSelector::Id(id) => *id == node,
        };
        if is_match {
            found.push((node, name));
        }
    }
    let (node, name) = match &found[..] {
        [] => return Err(MemberError::NotEvicted.into()),
        [one] => one.clone(),
        several => {
            return Err(MemberError::Ambiguous(several.iter().map(|(node, _)| node.to_string()).collect()).into());
        }
    };
    readmit_member(&api, node).await?;
    let outcome = build!(MemberOutcome { id: node.to_string(), name, status: "readmitted".to_owned() });
    Ok(axum::Json(outcome).into_response())
}

pub async fn readmit_member(api: &Shared, node: NodeId) -> Result<(), ApiError> {
    change(api, node, Edit::Delete).await
}

/// The name recorded at eviction.
pub async fn name_of(api: &Shared, node: &NodeId) -> Result<Option<String>, ApiError> {
    eviction_field(api, node, "name").await
}

pub async fn reason_of(api: &Shared, node: &NodeId) -> Result<Option<String>, ApiError> {
    eviction_field(api, node, "reason").await
}

async fn eviction_field(api: &Shared, node: &NodeId, fact: &str) -> Result<Option<String>, ApiError> {
    let view = api.handle.read(eviction_of(node), false).await?.ok();
    Ok(view.and_then(|view| view.value.get(fact).and_then(Value::as_str).map(str::to_owned)))
}

async fn parse_request(
    api: &Shared,
    uri: &Uri,
    headers: &HeaderMap,
    body: Body,
) -> Result<(MemberSelector, Option<String>), ApiError> {
    let NoQuery {} = query::parse(uri)?;
    let EvictionRequest { name, id, reason, .. } =
        serde_json::from_value(body::json(api, headers, body).await?).map_err(|_| FORM)?;
    Ok((MemberSelector::of(name, id).ok_or(FORM)?, reason))
}

async fn change(api: &Shared, node: NodeId, edit: Edit) -> Result<(), ApiError> {
    let (document, precondition) = (eviction_of(&node), Precondition::default());
    let request = EditRequest { document, edit, precondition, replicas: 0, timeout: REPLICAS_TIMEOUT_DEFAULT };
    api.handle.submit(request, Submission::InOrder(None)).await?.outcome?;
    Ok(())
}
