//! Moves `/metrics` to a port of its own, which an operator can keep from the clients of the API.

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};

use super::error::ApiError;
use super::web_ports;

/// The routers of the two ports.
#[derive(Debug)]
pub struct SplitRouter {
    pub api: Router,
    pub metrics: Router,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Port {
    Api,
    Metrics,
}

impl SplitRouter {
    pub fn new(router: Router) -> Self {
        Self {
            api: router.clone().layer(from_fn_with_state(Port::Api, admit)),
            metrics: router.layer(from_fn_with_state(Port::Metrics, admit)),
        }
    }
}

async fn admit(State(port): State<Port>, request: Request, next: Next) -> Response {
    // The application in a space can have metrics of its own.
    let is_scrape = request.uri().path() == "/metrics" && web_ports::address_of(request.headers()).is_none();
    if is_scrape == (port == Port::Metrics) { next.run(request).await } else { ApiError::NoRoute.into_response() }
}
