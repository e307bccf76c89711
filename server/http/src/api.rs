//! The JSON API, documented in `docs/http-api.md`.
//!
//! Each module declares its `Operation`s, which generate the routes, permission checks and OpenAPI document. `guard`
//! authenticates requests and `error` maps errors to responses. Handlers are stateless.

mod audit;
pub(crate) mod auth;
mod backup;
pub(crate) mod body;
mod bulk;
pub(crate) mod causal;
mod changes;
pub(crate) mod cluster;
pub(crate) mod collections;
mod cors;
mod detach;
pub(crate) mod documents;
pub(crate) mod error;
mod etag;
pub(crate) mod eviction;
pub(crate) mod grants;
pub(crate) mod guard;
mod history;
mod idempotency;
mod ingress;
mod inside;
pub(crate) mod leaves;
pub(crate) mod limits;
pub(crate) mod list;
pub(crate) mod member_status;
mod netcheck;
mod openapi;
pub(crate) mod operation;
pub mod path;
mod quarantine;
mod query;
pub(crate) mod recovery;
mod reload;
mod roles;
mod spaces;
pub(crate) mod state;
mod status;
mod store;
mod sync;
mod templates;
mod timeline;
mod users;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::middleware::from_fn_with_state;
use axum::response::IntoResponse;
pub use knot_domain::documents::Indexes;
pub use knot_formats::size::check_document;
pub use knot_formats::timestamp::rfc3339;
use knot_node::websocket;
use serde_json::Value;

pub use self::backup::RESTORES_MAX;
pub use self::cors::allow_origins;
use self::error::{ApiError, RequestError};
pub(crate) use self::guard::Peer;
use self::guard::admit;
pub use self::limits::{
    BODY_BYTES_MAX, BODY_TIMEOUT, DOCUMENT_TEXT_BYTES_MAX, HEADER_BYTES_MAX, HEADERS_MAX, HEARTBEAT, Limits,
    REPLICAS_TIMEOUT_DEFAULT, REPLICAS_TIMEOUT_MAX, URI_BYTES_MAX,
};
use self::operation::{Needs, Operation, get};
pub use self::reload::{Reload, Reloaded};
pub use self::state::ApiState;
use self::state::{Api, Shared};
pub use crate::leaf_role::LeafRole;
use crate::web;

fn operations() -> Vec<Operation> {
    let mut operations =
        vec![get("/api/openapi.json", "Server", "Get the OpenAPI document", Needs::Nothing, describe).gives::<Value>()];
    operations.extend(status::operations());
    operations.extend(auth::operations());
    operations.extend(users::operations());
    operations.extend(roles::operations());
    operations.extend(templates::operations());
    operations.extend(spaces::operations());
    operations.extend(inside::operations());
    operations.extend(leaves::operations());
    operations.extend(collections::operations());
    operations.extend(documents::operations());
    operations.extend(bulk::operations());
    operations.extend(cluster::operations());
    operations.extend(sync::operations());
    operations.extend(netcheck::operations());
    operations.extend(recovery::operations());
    operations.extend(backup::operations());
    operations.extend(store::operations());
    operations.extend(audit::operations());
    operations
}

async fn describe(State(api): State<Shared>) -> axum::Json<Value> {
    axum::Json(api.openapi.clone())
}

/// Builds the router for the API and pages.
pub fn router(state: ApiState) -> Router {
    router_as(LeafRole::None, state)
}

/// Like [`router`], for a leaf or a server that accepts leaves.
pub fn router_as(leaf_role: LeafRole, state: ApiState) -> Router {
    router_with(leaf_role, Indexes::default(), state)
}

/// Like [`router_as`], with indexes for its queries.
pub fn router_with(leaf_role: LeafRole, indexes: Indexes, state: ApiState) -> Router {
    let operations: Vec<Arc<Operation>> = operations().into_iter().map(Arc::new).collect();
    let openapi = openapi::document(&operations, &state.version);
    let streams: BTreeSet<String> =
        state.stream_prefixes.iter().map(|prefix| format!("{prefix}{}", websocket::PATH)).collect();
    let api: Shared = Arc::new(Api::new(state, openapi, leaf_role, indexes));
    // No guard: peers authenticate inside the stream.
    let router =
        streams.iter().fold(Router::new(), |router, path| router.route(path, axum::routing::get(cluster::stream)));
    let router = operations.into_iter().fold(router, |router, operation| {
        let guarded =
            operation.handler.clone().layer(from_fn_with_state((Arc::clone(&api), Arc::clone(&operation)), admit));
        // Keys may contain slashes.
        router.route(&operation.path.replace("{key}", "{*key}"), guarded)
    });
    router
        .route(websocket::LEAF_PATH, axum::routing::get(leaves::stream))
        .merge(web::router(&api))
        .fallback(ingress::not_found)
        .method_not_allowed_fallback(async || ApiError::WrongMethod)
        .layer(from_fn_with_state(Arc::clone(&api), ingress::observe))
        .with_state(api)
}

pub(crate) fn head_timeout(limit: Duration) -> Vec<u8> {
    ApiError::Request(RequestError::HeadTimeout(limit)).raw()
}

pub(crate) fn too_many_connections(limit: usize) -> Vec<u8> {
    ApiError::TooManyConnections(limit).raw()
}

pub(crate) fn too_many_streams(limit: usize) -> impl IntoResponse {
    ApiError::TooManyStreams(limit)
}

pub(crate) fn too_many_of_one_host(limit: usize) -> Vec<u8> {
    ApiError::TooManyOfOneHost(limit).raw()
}
