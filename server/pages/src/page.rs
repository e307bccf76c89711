//! The shared layout and error pages.

pub(crate) mod flash;
mod menu;

use std::sync::Arc;

use askama::Template;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Response};
use knot_api::leaves::LeafStatus;
use knot_domain::accounts::{Access, Refusal, Who};
use knot_domain::leaves::Selection;
use knot_node::handle::ServerEngine;
use knot_routes::api::error::{ApiError, ErrorParts};
use knot_routes::api::leaves;
use knot_routes::api::operation::Needs;
use knot_routes::api::path::encode;
use knot_routes::api::state::{Api, Shared};
use knot_routes::leaf_role::LeafRole;

use self::menu::{MenuEntry, menu};
use super::assets::{ASSET_URLS, AssetUrls};
use super::form::Fields;
use super::moment::Moment;
use super::{conflicts, health, live};

/// These pages show records that only the cluster can change.
const READ_ONLY_ON_LEAF: [&str; 6] = ["/templates", "/variables", "/users", "/groups", "/roles", "/profile"];

/// What every page of a leaf says about its connection to the cluster.
#[derive(Clone, Debug)]
pub(crate) struct LeafBanner {
    pub(crate) status: LeafStatus,
    pub(crate) offline_since: Option<Moment>,
    pub(crate) problem: String,
    selection: Selection,
}

impl LeafBanner {
    pub(crate) fn syncs(&self, collection: &str) -> bool {
        self.selection.matches(collection)
    }

    /// Returns `None` on a cluster server.
    fn new(api: &Api) -> Option<Arc<Self>> {
        let LeafRole::Leaf { uplink, collections } = &api.leaf_role else { return None };
        let status = uplink.status();
        let offline_since = status.offline_since.map(|at| Moment::new(at, api.accounts.now()));
        let status = leaves::describe(api, uplink, collections, status);

        let problems = status.problem.iter().chain(&status.warnings);
        let sentences: Vec<_> =
            problems.flat_map(|problem| [sentence(&problem.error), sentence(&problem.hint)]).collect();
        Some(Arc::new(Self { status, offline_since, problem: sentences.join(" "), selection: collections.clone() }))
    }
}

/// Layout data for every page.
#[derive(Clone, Debug)]
pub(crate) struct Shell {
    pub(crate) server: Arc<str>,
    pub(crate) zone: Arc<str>,
    pub(crate) version: Arc<str>,
    /// `light`, `dark`, or empty for the browser default.
    pub(crate) theme: &'static str,
    /// The caller's name, or `None` for an anonymous visitor.
    pub(crate) who: Option<String>,
    pub(crate) menu: Vec<MenuEntry>,
    /// URL of the live update stream.
    pub(crate) live: Option<String>,
    /// The notice of a form that has succeeded. Empty if the notice no longer holds.
    pub(crate) done: Option<&'static str>,
    /// The warning that this server cannot reach a majority.
    pub(crate) banner: Option<String>,
    pub(crate) leaf: Option<Arc<LeafBanner>>,
    pub(crate) is_read_only: bool,
    pub(crate) assets: &'static AssetUrls,
}

impl Shell {
    pub(crate) async fn new(
        api: &Shared,
        access: Option<&Access>,
        headers: &HeaderMap,
        uri: &Uri,
    ) -> Result<Self, ApiError> {
        let mut shell = Self::bare(api, headers);
        let Some(access) = access else { return Ok(shell) };

        // Read the position before the content, so no update is missed.
        let seen = *api.handle.transitions().watch().borrow();
        let query = move |engine: &ServerEngine, _| {
            (live::address(engine, seen), health::partition_warning(&health::summaries(engine)))
        };
        let (live, banner) = api.handle.query(query).await?;
        shell.live = Some(live);
        shell.banner = banner;

        shell.who = Some(match &access.caller().who {
            Who::Machine => "this machine".to_owned(),
            Who::User { username, .. } => username.clone(),
        });
        let is_leaf = shell.leaf.is_some();
        shell.menu = menu(access, api.is_clustered, is_leaf, uri.path());
        shell.is_read_only = is_leaf && READ_ONLY_ON_LEAF.iter().any(|page| uri.path().starts_with(page));
        for entry in shell.menu.iter_mut().filter(|entry| entry.href == "/conflicts") {
            entry.count = conflicts::count(api, access, |_, _| true);
        }

        shell.done = flash::message(Fields::from_query(uri).get("done"));
        Ok(shell)
    }

    /// The layout for anonymous visitors.
    pub(crate) fn bare(api: &Shared, headers: &HeaderMap) -> Self {
        Self {
            server: api.name.clone(),
            zone: api.zone.clone(),
            version: api.version.clone(),
            theme: theme(headers),
            who: None,
            menu: Vec::new(),
            live: None,
            done: None,
            banner: None,
            leaf: LeafBanner::new(api),
            is_read_only: false,
            assets: &ASSET_URLS,
        }
    }

    /// The layout of the login pages, whether or not the browser has a session.
    pub(crate) fn anonymous(self) -> Self {
        Self { who: None, live: None, ..self }
    }

    /// Makes the page refresh when its data changes. `what` has the query parameters of the [`live`] stream.
    pub(crate) fn watching(mut self, what: &[(&str, &str)]) -> Self {
        if let Some(live) = &mut self.live {
            for (name, value) in what {
                live.push_str(&format!("&{name}={}", encode(value)));
            }
        }
        self
    }

    pub(crate) fn menu_groups(&self) -> impl Iterator<Item = &[MenuEntry]> {
        self.menu.chunk_by(|one, next| one.group == next.group)
    }

    /// The first letter of the caller's name, in upper case.
    pub(crate) fn initial(&self) -> String {
        self.who.iter().flat_map(|who| who.chars().next()).flat_map(char::to_uppercase).collect()
    }

    /// Renders an error page with the unsaved input.
    pub(crate) fn refuse(self, error: &ApiError, form: Fields) -> Response {
        let problem = Problem::from_error(error);
        let mut response = show_as(problem.status, &ErrorPage { shell: self, problem, typed: form.typed() });
        if let Some(wait_s) = error.wait_s() {
            response.headers_mut().insert(header::RETRY_AFTER, wait_s.into());
        }
        response
    }
}

/// The theme in the browser's cookie. The server applies it, which avoids a flash of the wrong theme.
fn theme(headers: &HeaderMap) -> &'static str {
    let cookies = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
    for pair in cookies.flat_map(|cookies| cookies.split(';')) {
        match pair.trim() {
            "knot-theme=dark" => return "dark",
            "knot-theme=light" => return "light",
            _ => {}
        }
    }
    ""
}

/// An error as a page shows it: what went wrong, and what the user can do.
#[derive(Clone, Debug)]
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    pub(crate) error: String,
    pub(crate) hint: String,
}

impl Problem {
    pub(crate) fn from_error(error: &ApiError) -> Self {
        let ErrorParts { status, message, hint } = error.parts();
        let hint = if matches!(error, ApiError::Refused(Refusal::Disputed(_))) {
            "Nothing was saved. Choose a value for each conflicting field and save again.".to_owned()
        } else {
            sentence(&hint)
        };
        Self { status, error: sentence(&message), hint }
    }

    pub(crate) fn new(error: &str, hint: &str) -> Self {
        Self { status: StatusCode::BAD_REQUEST, error: error.to_owned(), hint: hint.to_owned() }
    }

    /// The notice for a form carried through a login.
    pub(crate) fn resumed() -> Self {
        let error = "You are logged in again. Your changes are restored but not saved yet.";
        Self { status: StatusCode::OK, error: error.to_owned(), hint: "Review them and save.".to_owned() }
    }

    pub(crate) fn is_notice(&self) -> bool {
        self.status.is_success()
    }
}

/// Capitalizes and adds a full stop.
pub(crate) fn sentence(text: &str) -> String {
    let mut chars = text.chars();
    let first: String = chars.next().into_iter().flat_map(char::to_uppercase).collect();
    let end = if text.ends_with(['.', '?', '!']) { "" } else { "." };
    format!("{first}{}{end}", chars.as_str())
}

#[derive(Template)]
#[template(path = "problem.html")]
struct ErrorPage {
    shell: Shell,
    problem: Problem,
    typed: Vec<(String, String)>,
}

impl ErrorPage {
    fn needs_login(&self) -> bool {
        self.shell.who.is_none()
    }
}

/// An error that the guard renders as a full page.
#[derive(Clone, Debug)]
pub(crate) struct PageError(pub(crate) ApiError);

impl<E: Into<ApiError>> From<E> for PageError {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl IntoResponse for PageError {
    /// Returns a placeholder that carries the error to the guard, which has the layout and the submitted form.
    fn into_response(self) -> Response {
        let mut response = StatusCode::INTERNAL_SERVER_ERROR.into_response();
        response.extensions_mut().insert(self);
        response
    }
}

pub(crate) fn show(page: &impl Template) -> Response {
    show_as(StatusCode::OK, page)
}

pub(crate) fn show_as(status: StatusCode, page: &impl Template) -> Response {
    match page.render() {
        Ok(text) => (status, Html(text)).into_response(),
        Err(error) => {
            tracing::error!(%error, "cannot render a page");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

pub(crate) const LOGIN: Needs = Needs::Login;

#[cfg(test)]
mod tests {
    use knot_domain::accounts::{Caller, Directory};

    use super::*;

    #[derive(Template)]
    #[template(source = "<p title=\"{{ text }}\">{{ text }}</p>", ext = "html")]
    struct Shown {
        text: &'static str,
    }

    #[test]
    fn escapes_html() {
        let shown = Shown { text: "<script>\"'&" }.render().unwrap();
        assert!(!shown.contains("<script>") && !shown.contains("\"'"), "{shown}");
    }

    #[test]
    fn formats_sentences() {
        assert_eq!(sentence("no such user"), "No such user.");
        assert_eq!(sentence("Really?"), "Really?");
        assert_eq!(sentence(""), ".");
    }

    #[test]
    fn menu_follows_permissions() {
        let access = |caller: &Caller| Directory::default().access(caller.clone());
        let titles = |caller: &Caller, is_clustered| {
            menu(&access(caller), is_clustered, false, "/users/1").iter().map(|entry| entry.title).collect::<Vec<_>>()
        };
        let machine = Caller::machine();
        assert_eq!(titles(&machine, true).len(), 14);
        assert!(!titles(&machine, false).contains(&"Cluster Info"));
        let nobody = Caller { permissions: knot_domain::accounts::Permissions::default(), ..machine.clone() };
        assert_eq!(titles(&nobody, true), ["Dashboard", "API"]);
        let current: Vec<_> =
            menu(&access(&machine), true, false, "/users/1").into_iter().filter(|entry| entry.is_current).collect();
        assert_eq!(current.iter().map(|entry| entry.href).collect::<Vec<_>>(), ["/users"]);
    }

    #[test]
    fn ignores_unknown_themes() {
        let theme = |cookie: &'static str| {
            theme(&[(header::COOKIE, header::HeaderValue::from_static(cookie))].into_iter().collect())
        };
        assert_eq!((theme("a=b; knot-theme=dark"), theme("knot-theme=red"), theme("")), ("dark", "", ""));
    }
}
