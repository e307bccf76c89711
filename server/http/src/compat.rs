//! Constructors of the router that remain because a release has published them. knot itself does not call them.

use axum::Router;

use crate::api::{ApiState, Indexes, LeafRole, router_with};

/// Builds the router for the API and pages.
#[deprecated(note = "use `router_with`")]
pub fn router(state: ApiState) -> Router {
    router_with(LeafRole::None, Indexes::default(), state)
}

/// Like [`router`], for a leaf or a server that accepts leaves.
#[deprecated(note = "use `router_with`")]
pub fn router_as(leaf_role: LeafRole, state: ApiState) -> Router {
    router_with(leaf_role, Indexes::default(), state)
}
