//! Lets the scripts of allowed origins call the API with a bearer token.
//!
//! Such a request neither uses nor sets the session cookie. An allowed origin therefore gains nothing from a user who
//! is logged in to the pages, and cannot log that user in as somebody else.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer};

use super::automerge::HISTORY_HEADER;
use super::changes::WARNING_HEADER;
use super::documents::EXPIRES_HEADER;
use super::guard::is_same_origin;
use super::ingress::is_api;
use super::list::INDEX_HEADER;
use super::{causal, web_ports};

/// How long a browser may reuse the answer to a preflight request.
const PREFLIGHT_AGE: Duration = Duration::from_secs(600);

/// Marks a request from an allowed origin, which has no cookies.
#[derive(Clone, Copy, Debug)]
pub(super) struct AllowedOrigin;

type Origins = Arc<[String]>;

/// Adds CORS to the API of a [`router`](super::router). An origin is written as a browser sends it, such as
/// `https://app.example.com`, or is `*` for all. Without origins, it returns the router as it is.
pub fn allow_origins(router: Router, origins: &[String]) -> Router {
    if origins.is_empty() {
        return router;
    }

    let origins = Origins::from(origins);
    let allowed = origins.clone();
    let cors = CorsLayer::new()
        .allow_origin(AllowOrigin::predicate(move |_, request| is_allowed(&allowed, &request.uri, &request.headers)))
        .allow_methods([Method::GET, Method::HEAD, Method::POST, Method::PUT, Method::PATCH, Method::DELETE])
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers([
            header::ETAG,
            header::RETRY_AFTER,
            causal::HEADER,
            causal::RUN_HEADER,
            EXPIRES_HEADER,
            HISTORY_HEADER,
            INDEX_HEADER,
            WARNING_HEADER,
        ])
        .max_age(PREFLIGHT_AGE);

    let plain = router.clone();
    router
        .layer(from_fn_with_state(origins, without_cookies))
        .layer(cors)
        .layer(from_fn_with_state(plain, except_web_ports))
}

/// Sends the requests for a web port to the router without CORS, because the application there answers its own
/// preflights.
async fn except_web_ports(State(plain): State<Router>, request: Request, next: Next) -> Response {
    if web_ports::address_of(request.headers()).is_none() {
        return next.run(request).await;
    }
    let Ok(response) = TowerToHyperService::new(plain).call(request).await;
    response
}

/// Whether this is a cross-origin request to the API from an allowed origin.
fn is_allowed(origins: &[String], uri: &Uri, headers: &HeaderMap) -> bool {
    let Some(origin) = headers.get(header::ORIGIN) else { return false };
    is_api(uri.path()) && !is_same_origin(headers) && origins.iter().any(|allowed| allowed == "*" || origin == allowed)
}

/// Removes the cookies from the request of an allowed origin, and from its response.
async fn without_cookies(State(origins): State<Origins>, mut request: Request, next: Next) -> Response {
    if !is_allowed(&origins, request.uri(), request.headers()) {
        return next.run(request).await;
    }

    request.headers_mut().remove(header::COOKIE);
    request.extensions_mut().insert(AllowedOrigin);
    let mut response = next.run(request).await;
    response.headers_mut().remove(header::SET_COOKIE);
    response
}
