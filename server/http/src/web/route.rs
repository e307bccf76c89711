//! Page declarations.

use axum::routing::MethodRouter;

use crate::api::operation::Needs;
use crate::api::state::Shared;

/// A page or form action.
#[derive(Clone, Copy, Debug)]
pub(super) struct Page {
    pub(super) path: &'static str,
    pub(super) needs: Needs,
    pub(super) handler: fn() -> MethodRouter<Shared>,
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

pub(super) fn page(path: &'static str, needs: Needs, handler: fn() -> MethodRouter<Shared>) -> Page {
    Page { path, needs, handler, keeps_text: false, applies_grants: false }
}
