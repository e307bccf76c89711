//! The web interface.
//!
//! Pages are server-rendered and share one guard. They work without JavaScript, which adds live updates, and load
//! nothing from other hosts.
//!
//! A module declares its paths in a function `pages`. A request passes the `guard`, which gives the handler the caller
//! (`by`) and the layout (`Shell`). The handler fills a struct, whose fields and methods its askama template in
//! `templates/` reads. A form that succeeds redirects with `?done=KEY`, which selects a flash message. A form that
//! fails is shown again with a `Problem`.
//!
//! This crate is internal, and any release can change it. What programs may rely on is re-exported by `knot-http`.

#![deny(missing_docs)]

mod apidocs;
mod assets;
mod audit;
mod causal;
mod cluster;
mod conflicts;
mod documents;
mod factor;
mod form;
mod grants;
mod groups;
mod guard;
mod health;
mod home;
mod invitations;
mod leaves;
mod listing;
mod live;
mod login;
mod merge;
mod moment;
mod page;
mod profile;
mod record;
mod roles;
mod route;
mod sessions;
mod setup;
mod shares;
mod sign_on;
mod signup;
mod size;
mod spaces;
mod templates;
mod tokens;
mod users;
mod variables;
mod zone_map;
mod zones;

use std::sync::Arc;

use axum::Router;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::get;
use knot_routes::api::Pages;
use knot_routes::api::state::Shared;

pub use self::conflicts::follow as follow_conflicts;
use self::route::Page;

/// The routes and the error page of the web interface, which the router of the API takes.
pub const PAGES: Pages =
    Pages { router, error_page: |api, uri, headers, error| Box::pin(home::error_page(api, uri, headers, error)) };

fn pages() -> Vec<Page> {
    let parts = [
        setup::pages(),
        login::pages(),
        sign_on::pages(),
        factor::pages(),
        signup::pages(),
        home::pages(),
        spaces::pages(),
        tokens::pages(),
        cluster::pages(),
        live::pages(),
        leaves::pages(),
        users::pages(),
        invitations::pages(),
        sessions::pages(),
        shares::pages(),
        groups::pages(),
        roles::pages(),
        templates::pages(),
        variables::pages(),
        zones::pages(),
        profile::pages(),
        audit::pages(),
        documents::pages(),
        conflicts::pages(),
        apidocs::pages(),
    ];
    parts.into_iter().flatten().collect()
}

fn router(api: &Shared) -> Router<Shared> {
    let mut router: Router<Shared> = Router::new().route("/static/{name}", get(assets::serve));

    let budgets = guard::FormBudgets::default();
    for page in pages().into_iter().map(Arc::new) {
        let state = guard::Guard { api: Arc::clone(api), page: Arc::clone(&page), budgets: budgets.clone() };
        router = router.route(page.path, page.handler.clone().layer(from_fn_with_state(state, guard::admit)));
    }

    router.method_not_allowed_fallback(guard::wrong_method).layer(from_fn(guard::secure))
}
