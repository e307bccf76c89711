//! The JSON API, documented in `docs/reference/http-api.md`.
//!
//! Each module declares its `Operation`s, which generate the routes, permission checks and OpenAPI document. `guard`
//! authenticates requests and `error` maps errors to responses. Handlers are stateless.
//!
//! A request passes these layers, from the outside in:
//!
//! | Layer | Job |
//! |---|---|
//! | `cors` | answers the preflights of allowed origins, if there are any |
//! | `ingress` | checks the request head, records metrics, logs, and diverts the requests for `web_ports` |
//! | `guard` | waits for causal tokens, authenticates, applies the user's limits and authorizes |
//! | `conditions` | handles ETags, on the routes of one record, such as a user |
//! | the handler | parses the query and the body, and calls the domain |
//!
//! To axum, the last four are one handler. Its own middleware would clone and box all inner layers for each request.

mod audit;
pub mod auth;
mod automerge;
mod backup;
mod batch;
pub mod body;
mod bulk;
pub mod causal;
mod changes;
pub mod cluster;
pub mod collections;
mod conditions;
mod cors;
mod detach;
pub mod documents;
pub mod error;
mod etag;
pub mod eviction;
mod factors;
pub(crate) mod feeds;
pub mod grants;
pub mod guard;
mod history;
mod idempotency;
mod ingress;
mod inside;
pub mod invitations;
pub mod leaves;
pub mod limits;
pub mod list;
pub mod member_status;
mod metrics_port;
mod netcheck;
mod openapi;
pub mod operation;
pub mod path;
mod quarantine;
mod query;
pub mod recovery;
mod reload;
mod request_log;
mod roles;
pub mod rules;
mod sessions;
mod set_change;
pub mod shares;
mod sign_on;
mod spaces;
pub mod state;
mod status;
mod store;
pub mod sync;
mod templates;
mod timeline;
pub mod usage;
mod users;
pub mod web_ports;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{self, MethodFilter};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use knot_domain::documents::Indexes;
use knot_node::websocket;
use serde_json::Value;

pub use self::cors::allow_origins;
use self::error::{ApiError, RequestError};
pub(crate) use self::guard::Peer;
use self::guard::admit;
pub use self::metrics_port::SplitRouter;
use self::operation::{Needs, Operation, get};
pub use self::reload::{Reload, Reloaded};
use self::state::{Api, ApiState, Shared};
pub use self::status::find_problems;
use crate::handler::AnyHandler;
use crate::leaf_role::LeafRole;

fn operations() -> Vec<Operation> {
    let mut operations = vec![
        get("/api/openapi.json", "Server", "Get the OpenAPI document", Needs::Nothing, get_openapi).gives::<Value>(),
    ];
    operations.extend(status::operations());
    operations.extend(auth::operations());
    operations.extend(sessions::operations());
    operations.extend(sign_on::operations());
    operations.extend(factors::operations());
    operations.extend(users::operations());
    operations.extend(invitations::operations());
    operations.extend(roles::operations());
    operations.extend(shares::operations());
    operations.extend(templates::operations());
    operations.extend(spaces::operations());
    operations.extend(inside::operations());
    operations.extend(leaves::operations());
    operations.extend(collections::operations());
    operations.extend(rules::operations());
    operations.extend(documents::operations());
    operations.extend(batch::operations());
    operations.extend(bulk::operations());
    operations.extend(automerge::operations());
    operations.extend(cluster::operations());
    operations.extend(sync::operations());
    operations.extend(netcheck::operations());
    operations.extend(recovery::operations());
    operations.extend(backup::operations());
    operations.extend(store::operations());
    operations.extend(audit::operations());
    operations
}

async fn get_openapi(State(api): State<Shared>) -> axum::Json<Value> {
    axum::Json(api.openapi().clone())
}

/// The pages, which build on this crate.
#[derive(Clone, Copy, Debug)]
pub struct Pages {
    pub router: fn(&Shared) -> Router<Shared>,
    /// Shows an error to a browser.
    pub error_page: for<'a> fn(&'a Shared, &'a Uri, &'a HeaderMap, ApiError) -> BoxFuture<'a, Response>,
}

/// Builds the router for the API and the pages. It logs the requests whose response takes `slow_request` to begin.
pub fn router(
    leaf_role: LeafRole,
    indexes: Indexes,
    state: ApiState,
    pages: Pages,
    slow_request: Option<Duration>,
) -> Router {
    let peer_paths: BTreeSet<String> =
        state.stream_prefixes.iter().map(|prefix| format!("{prefix}{}", websocket::PATH)).collect();
    let api: Shared = Arc::new(Api::new(state, leaf_role, indexes, pages, slow_request));

    let mut router: Router<Shared> = Router::new();
    for path in &peer_paths {
        // This route needs no guard, because peers authenticate inside the stream.
        router = router.route(path, routing::get(observed(AnyHandler::new(cluster::stream))));
    }
    for operation in operations() {
        // Keys may contain slashes.
        let path = operation.path.replace("{key}", "{*key}");
        let method = MethodFilter::try_from(operation.method.clone()).expect("an operation has a standard method");
        router = router.route(&path, routing::on(method, observed(guarded(operation))));
    }

    let observe_page = async |State(api): State<Shared>, request: Request, next: Next| {
        ingress::observe(api, request, |request, _| next.run(request)).await
    };
    router
        .route(websocket::LEAF_PATH, routing::get(observed(AnyHandler::new(leaves::stream))))
        .merge((pages.router)(&api).layer(from_fn_with_state(Arc::clone(&api), observe_page)))
        .fallback(observed(AnyHandler::new(ingress::not_found)))
        .method_not_allowed_fallback(observed(AnyHandler::new(async || ApiError::WrongMethod)))
        .with_state(api)
}

/// Puts `ingress` before a handler.
fn observed(handler: AnyHandler) -> AnyHandler {
    AnyHandler::from_fn(move |request, api| {
        let handler = handler.clone();
        Box::pin(ingress::observe(api, request, move |request, api| handler.handle(request, api)))
    })
}

/// Puts `guard` before the handler of an operation, and `conditions` between the two if the route has one record.
fn guarded(mut operation: Operation) -> AnyHandler {
    if let Some(collection) = operation.record {
        let handler = operation.handler;
        operation.handler = AnyHandler::from_fn(move |request, api| {
            Box::pin(conditions::apply(api, collection, request, handler.clone()).map(IntoResponse::into_response))
        });
    }

    let operation = Arc::new(operation);
    AnyHandler::from_fn(move |request, api| Box::pin(admit(api, Arc::clone(&operation), request)))
}

/// The bytes of the 408 response for a request head that did not arrive in time.
pub(crate) fn head_timeout(limit: Duration) -> Vec<u8> {
    ApiError::Request(RequestError::HeadTimeout(limit)).raw()
}

/// The bytes of the 503 response for a connection beyond the server's limit.
pub(crate) fn too_many_connections(limit: usize) -> Vec<u8> {
    ApiError::TooManyConnections(limit).raw()
}

/// The bytes of the 503 response for a connection beyond its host's limit.
pub(crate) fn too_many_of_one_host(limit: usize) -> Vec<u8> {
    ApiError::TooManyOfOneHost(limit).raw()
}
