//! The table of a user's sessions, on the profile and on a page for managers.

use askama::Template;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::{Redirect, Response};
use knot_domain::accounts::{Caller, Permission, Session};
use knot_routes::api::error::ApiError;
use knot_routes::api::operation::Needs;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;
use serde::Deserialize;

use super::listing::{Column, Listing, SortKey};
use super::moment::Moment;
use super::page::{PageError, Shell, show};
use super::route::{Page, get, page, post};

const COLUMNS: &[Column] =
    &[("agent", "Browser"), ("address", "Address"), ("began", "Started"), ("ends", "Expires"), ("", "Actions")];

pub(crate) fn pages() -> Vec<Page> {
    const USERS: Needs = Needs::OneOf(&[Permission::ManageUsers]);
    vec![
        page("/users/{id}/sessions", USERS, get(list)),
        page("/users/{id}/sessions/end", USERS, post(end)),
        page("/users/{id}/sessions/{session}/end", USERS, post(end)),
    ]
}

pub(crate) struct SessionTable {
    /// The start of the paths to which its forms post.
    pub(crate) actions: String,
    pub(crate) list: Listing,
    pub(crate) rows: Vec<SessionRow>,
}

pub(crate) struct SessionRow {
    pub(crate) id: String,
    pub(crate) address: String,
    pub(crate) agent: String,
    pub(crate) began: Moment,
    pub(crate) ends: Moment,
    /// Whether the request uses this session.
    pub(crate) is_this: bool,
}

#[derive(Template)]
#[template(path = "user_sessions.html")]
struct SessionsPage {
    shell: Shell,
    id: String,
    username: String,
    sessions: SessionTable,
}

#[derive(Deserialize)]
struct EndPath {
    id: String,
    session: Option<String>,
}

impl SessionTable {
    /// `path` is that of the page with the table.
    pub(crate) async fn new(api: &Shared, by: &Caller, user: &str, path: &str, uri: &Uri) -> Result<Self, ApiError> {
        let now = api.accounts.now();
        let mut list = Listing::new(path, uri, COLUMNS);
        let sessions = list.arrange(api.accounts.sessions_for(by, user).await?, |session, column| match column {
            "address" => SortKey::text(&session.address),
            "began" => SortKey::Number(session.created_at),
            "ends" => SortKey::Number(session.expires_at),
            _ => SortKey::text(browser(&session.agent)),
        });
        let rows = sessions.into_iter().map(|session| SessionRow::new(session, by, now)).collect();

        Ok(Self { actions: format!("{}/sessions", path.trim_end_matches("/sessions")), list, rows })
    }
}

impl SessionRow {
    fn new(session: Session, by: &Caller, now: i64) -> Self {
        Self {
            is_this: by.session() == Some(&session.id),
            id: session.id,
            address: session.address,
            agent: browser(&session.agent).to_owned(),
            began: Moment::new(session.created_at, now),
            ends: Moment::new(session.expires_at, now),
        }
    }
}

async fn list(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Response, PageError> {
    let sessions = SessionTable::new(&api, &by, &id, uri.path(), &uri).await?;
    Ok(show(&SessionsPage { shell, username: api.accounts.editor_name(&id), id, sessions }))
}

async fn end(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(EndPath { id, session }): Path<EndPath>,
) -> Result<Redirect, PageError> {
    let done = revoke(&api, &by, &id, session.as_deref()).await?;
    Ok(Redirect::to(&format!("/users/{}/sessions?done={done}", encode(&id))))
}

/// Ends one session of the user, or else all but the caller's. Returns the flash message key.
pub(crate) async fn revoke(api: &Shared, by: &Caller, user: &str, id: Option<&str>) -> Result<&'static str, ApiError> {
    let Some(id) = id else {
        api.accounts.revoke_sessions(by, user).await?;
        return Ok("sessions-ended");
    };
    api.accounts.revoke_session(by, user, id).await?;
    Ok("session-ended")
}

/// Names the browser of a `User-Agent` header. The order matters, because user agents also name other browsers.
fn browser(agent: &str) -> &str {
    const NAMES: [(&str, &str); 6] = [
        ("Edg/", "Edge"),
        ("Firefox/", "Firefox"),
        ("HeadlessChrome/", "Headless Chrome"),
        ("Chrome/", "Chrome"),
        ("Safari/", "Safari"),
        ("curl/", "curl"),
    ];
    NAMES.into_iter().find(|(mark, _)| agent.contains(mark)).map_or(agent, |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_browser_names() {
        let chrome =
            "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0 Safari/537.36";
        assert_eq!(browser(chrome), "Chrome");
        assert_eq!(browser(&format!("{chrome} Edg/140.0")), "Edge");
        assert_eq!(browser("knot/0.1"), "knot/0.1");
    }
}
