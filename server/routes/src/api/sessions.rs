//! Lists and ends login sessions. The routes without a user in their path are about the caller.

use axum::extract::{Path, State};
use axum::{Extension, Json};
use knot_api::auth::SessionInfo;
use knot_api::{Success, build};
use knot_domain::accounts::{Caller, Permission, Refusal, Session};
use knot_engine::Wall;
use knot_formats::timestamp;
use serde::Deserialize;

use super::error::ApiError;
use super::operation::{Needs, Operation, delete, get};
use super::state::Shared;
use super::users::SUCCESS;

pub(super) fn operations() -> Vec<Operation> {
    const TAG: &str = "Login";
    const OWN: Needs = Needs::OwnOr(Permission::ManageUsers);
    vec![
        get("/api/sessions", TAG, "List your sessions", Needs::Login, list).gives::<Vec<SessionInfo>>(),
        delete("/api/sessions", TAG, "Revoke your other sessions", Needs::Login, end).gives::<Success>(),
        delete("/api/sessions/{session_id}", TAG, "Revoke one of your sessions", Needs::Login, end).gives::<Success>(),
        get("/api/users/{user_id}/sessions", TAG, "List a user's sessions", OWN, list).gives::<Vec<SessionInfo>>(),
        delete("/api/users/{user_id}/sessions", TAG, "Revoke a user's sessions", OWN, end).gives::<Success>(),
        delete("/api/users/{user_id}/sessions/{session_id}", TAG, "Revoke one session of a user", OWN, end)
            .gives::<Success>(),
    ]
}

#[derive(Deserialize)]
struct SessionPath {
    user_id: Option<String>,
    session_id: Option<String>,
}

impl SessionPath {
    fn user<'a>(&'a self, by: &'a Caller) -> Result<&'a str, Refusal> {
        self.user_id.as_deref().or(by.user()).ok_or(Refusal::Unknown("user"))
    }
}

async fn list(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(path): Path<SessionPath>,
) -> Result<Json<Vec<SessionInfo>>, ApiError> {
    let info = |session: Session| {
        build!(SessionInfo {
            current: by.session() == Some(&session.id),
            session_id: session.id,
            ip: session.address,
            user_agent: session.agent,
            created_at: timestamp::rfc3339(Wall(session.created_at)),
            expires_at: timestamp::rfc3339(Wall(session.expires_at)),
        })
    };
    Ok(Json(api.accounts.sessions_for(&by, path.user(&by)?).await?.into_iter().map(info).collect()))
}

async fn end(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(path): Path<SessionPath>,
) -> Result<Json<Success>, ApiError> {
    let user = path.user(&by)?;
    match &path.session_id {
        Some(session) => api.accounts.revoke_session(&by, user, session).await?,
        None => api.accounts.revoke_sessions(&by, user).await?,
    }
    Ok(SUCCESS)
}
