//! Page declarations.

use axum::routing::{self, MethodRouter};
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;
use knot_routes::handler::{AnyHandler, HandlerFn};

/// A page or form action.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    pub(crate) path: &'static str,
    pub(crate) needs: Needs,
    pub(crate) handler: MethodRouter<Shared>,
    pub(crate) preserves_input: bool,
    pub(crate) applies_grants: bool,
}

impl Page {
    /// Preserves form input across logins and error pages. The handler must check `Fields::is_resumed`.
    pub(crate) fn preserving_input(self) -> Self {
        Self { preserves_input: true, ..self }
    }

    /// Also admits a caller that has only grants. The handler must check each document against its `Access`.
    pub(crate) fn applying_grants(self) -> Self {
        Self { applies_grants: true, ..self }
    }
}

pub(crate) fn page(path: &'static str, needs: Needs, methods: Methods) -> Page {
    Page { path, needs, handler: methods.0, preserves_input: false, applies_grants: false }
}

/// The handlers of one path.
pub(crate) struct Methods(MethodRouter<Shared>);

impl Methods {
    pub(crate) fn post<T>(self, handler: impl HandlerFn<T>) -> Self {
        Self(self.0.post(AnyHandler::new(handler)))
    }
}

pub(crate) fn get<T>(handler: impl HandlerFn<T>) -> Methods {
    Methods(routing::get(AnyHandler::new(handler)))
}

pub(crate) fn post<T>(handler: impl HandlerFn<T>) -> Methods {
    Methods(MethodRouter::new()).post(handler)
}
