//! Page declarations.

use axum::routing::{self, MethodRouter};

use crate::api::operation::Needs;
use crate::api::state::Shared;
use crate::handler::{AnyHandler, HandlerFn};

/// A page or form action.
#[derive(Clone, Debug)]
pub(super) struct Page {
    pub(super) path: &'static str,
    pub(super) needs: Needs,
    pub(super) handler: MethodRouter<Shared>,
    pub(super) keeps_text: bool,
    pub(super) applies_grants: bool,
}

impl Page {
    /// Preserves form input across logins and error pages. The handler must check `Fields::is_resumed`.
    pub(super) fn keeping_text(self) -> Self {
        Self { keeps_text: true, ..self }
    }

    /// Also admits a caller that has only grants. The handler must check each document against its `Access`.
    pub(super) fn applying_grants(self) -> Self {
        Self { applies_grants: true, ..self }
    }
}

pub(super) fn page(path: &'static str, needs: Needs, methods: Methods) -> Page {
    Page { path, needs, handler: methods.0, keeps_text: false, applies_grants: false }
}

/// The handlers of one path.
pub(super) struct Methods(MethodRouter<Shared>);

impl Methods {
    pub(super) fn post<T>(self, handler: impl HandlerFn<T>) -> Self {
        Self(self.0.post(AnyHandler::new(handler)))
    }
}

pub(super) fn get<T>(handler: impl HandlerFn<T>) -> Methods {
    Methods(routing::get(AnyHandler::new(handler)))
}

pub(super) fn post<T>(handler: impl HandlerFn<T>) -> Methods {
    Methods(MethodRouter::new()).post(handler)
}
