//! The JSON API, documented in `docs/reference/http-api.md`.

use std::time::Duration;

use axum::Router;
pub use knot_domain::documents::Indexes;
pub use knot_formats::size::{RESTORES_MAX, check_document};
pub use knot_formats::timestamp::rfc3339;
#[doc(hidden)]
pub use knot_routes::api::SplitRouter;
pub use knot_routes::api::limits::{
    BODY_BYTES_MAX, BODY_TIMEOUT, DOCUMENT_TEXT_BYTES_MAX, HEADER_BYTES_MAX, HEADERS_MAX, HEARTBEAT, Limits,
    REPLICAS_TIMEOUT_DEFAULT, REPLICAS_TIMEOUT_MAX, URI_BYTES_MAX,
};
pub use knot_routes::api::state::ApiState;
pub use knot_routes::api::{Reload, Reloaded, allow_origins};
pub use knot_routes::leaf_role::LeafRole;

#[expect(deprecated, reason = "they keep their released paths")]
pub use crate::compat::{router, router_as};

/// The paths of documents and collections.
pub mod path {
    pub use knot_routes::api::path::encode;
}

/// Builds the router for the API and pages. The defaults of `leaf_role` and `indexes` serve no leaves, and scan.
pub fn router_with(leaf_role: LeafRole, indexes: Indexes, state: ApiState) -> Router {
    knot_routes::api::router(leaf_role, indexes, state, knot_pages::PAGES, None)
}

/// Like [`router_with`], and logs the requests whose response takes `slow_request` to begin.
#[doc(hidden)]
pub fn server_router(leaf_role: LeafRole, indexes: Indexes, state: ApiState, slow_request: Duration) -> Router {
    knot_routes::api::router(leaf_role, indexes, state, knot_pages::PAGES, Some(slow_request))
}
