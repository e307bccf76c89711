//! Invitation endpoints.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use knot_api::invitations::{InvitationCreated, InvitationInfo, InvitationList, InvitationRequest};
use knot_api::{SecretText, Success, build};
use knot_domain::accounts::{Caller, INVITATIONS, Invitation, NewInvitation, Permission, Refusal};
use knot_engine::Wall;
use knot_formats::timestamp;

use super::error::ApiError;
use super::operation::{Needs, Operation, delete, get, post};
use super::state::{Api, Shared};
use super::users::SUCCESS;
use super::{body, path};

const TAG: &str = "Users";

pub(super) fn operations() -> [Operation; 3] {
    const USERS: Needs = Needs::OneOf(&[Permission::ManageUsers]);
    [
        get("/api/invitations", TAG, "List open invitations", USERS, list).gives::<InvitationList>(),
        post("/api/invitations", TAG, "Create an invitation and return its link", USERS, create)
            .takes::<InvitationRequest>()
            .gives::<InvitationCreated>()
            .status(201),
        delete("/api/invitations/{invitation_id}", TAG, "Revoke an invitation", USERS, revoke)
            .of_record(INVITATIONS)
            .gives::<Success>(),
    ]
}

/// Creates an invitation, and builds its link from this server's URL.
pub async fn invite(api: &Api, by: &Caller, request: InvitationRequest) -> Result<InvitationCreated, ApiError> {
    if !api.accounts.takes_passwords() {
        return Err(Refusal::PasswordsOff.into());
    }

    let InvitationRequest { note, roles, groups, expires_in_s, .. } = request;
    let lifetime = expires_in_s.map(|seconds| Duration::from_secs(seconds.into()));
    let new = NewInvitation { note, roles, groups, lifetime };
    let (invitation, code) = api.accounts.sign_up().invitations().create(by, new).await?;

    let server = api.handle.query(|engine, _| engine.me().record.url.clone()).await?;
    Ok(build!(InvitationCreated {
        status: true,
        invitation_id: invitation.id,
        url: SecretText::new(format!("{}/signup?code={}", server.trim_end_matches('/'), path::encode(code.reveal()))),
        code: SecretText::new(code.reveal()),
        expires_at: timestamp::rfc3339(Wall(invitation.expires_at)),
    }))
}

async fn create(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let created = invite(&api, &by, body::form(&api, &headers, body).await?).await?;
    Ok((StatusCode::CREATED, [(header::CACHE_CONTROL, "no-store")], Json(created)).into_response())
}

async fn list(State(api): State<Shared>) -> Result<Json<InvitationList>, ApiError> {
    let describe = |Invitation { id, note, roles, groups, inviter, expires_at }| {
        let expires_at = timestamp::rfc3339(Wall(expires_at));
        build!(InvitationInfo { invitation_id: id, note, roles, groups, inviter_id: inviter, expires_at })
    };
    let invitations = api.accounts.sign_up().invitations().list().await?.into_iter().map(describe).collect();
    Ok(Json(build!(InvitationList { invitations })))
}

async fn revoke(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Json<Success>, ApiError> {
    api.accounts.sign_up().invitations().revoke(&by, &id).await?;
    Ok(SUCCESS)
}
