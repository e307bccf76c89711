//! Logins without a password: single sign-on, and the link of a leaf. Their browser steps are pages.

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use knot_api::auth::LoggedIn;
use knot_api::sign_on::{LoginLink, LoginMethods, SignOnBegun, SignOnFinish, SignOnLink, SignOnRequest};
use knot_api::{SecretText, Success, build};
use knot_domain::accounts::{BegunSignOn, Caller, Permission};

use super::auth::{attempt_of, confidential, logged_in, login_from, secret_of, text_of};
use super::body;
use super::error::ApiError;
use super::guard::Peer;
use super::operation::{Needs, Operation, get, post, put};
use super::path::encode;
use super::state::Shared;
use super::users::SUCCESS;

pub(super) fn operations() -> Vec<Operation> {
    const USERS: Needs = Needs::OneOf(&[Permission::ManageUsers]);
    vec![
        get("/api/auth/methods", "Login", "List the ways to log in", Needs::Nothing, methods).gives::<LoginMethods>(),
        post("/api/auth/sso", "Login", "Begin a single sign-on", Needs::Nothing, begin)
            .takes::<SignOnRequest>()
            .gives::<SignOnBegun>(),
        post("/api/auth/sso/finish", "Login", "Finish a single sign-on", Needs::Nothing, finish)
            .takes::<SignOnFinish>()
            .gives::<LoggedIn>(),
        put("/api/users/{user_id}/sso", "Users", "Link a user to the identity provider", USERS, link_user)
            .takes::<SignOnLink>()
            .gives::<Success>(),
        post("/api/leaf/login", "Leaves", "Get a login link, with the leaf's admin token", Needs::Login, link)
            .gives::<LoginLink>(),
    ]
}

async fn methods(State(api): State<Shared>) -> axum::Json<LoginMethods> {
    let sso = api.accounts.sign_on().settings().ok().map(|settings| settings.name.clone());
    axum::Json(build!(LoginMethods { passwords: api.accounts.takes_passwords(), sso }))
}

async fn begin(
    State(api): State<Shared>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let SignOnRequest { return_to, link, .. } = body::form(&api, &headers, body).await?;
    let link = link.map(attempt_of);
    let from = login_from(&api, peer.as_deref(), &headers);
    let BegunSignOn { url, state, secret } = api.accounts.sign_on().begin(&return_to, link.as_ref(), &from).await?;
    Ok(confidential(&build!(SignOnBegun { url, state, secret: text_of(&secret) })))
}

async fn finish(
    State(api): State<Shared>,
    peer: Option<Extension<Peer>>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let SignOnFinish { secret, code, .. } = body::form(&api, &headers, body).await?;
    let from = login_from(&api, peer.as_deref(), &headers);
    Ok(logged_in(&api.accounts.sign_on().finish(&secret_of(&secret), &secret_of(&code), &from).await?))
}

async fn link_user(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<Success>, ApiError> {
    let SignOnLink { subject, .. } = body::form(&api, &headers, body).await?;
    api.accounts.sign_on().link(&by, &id, &subject).await?;
    Ok(SUCCESS)
}

async fn link(State(api): State<Shared>, Extension(by): Extension<Caller>) -> Result<Response, ApiError> {
    let code = api.accounts.issue_login_link(&by)?;
    Ok(confidential(&build!(LoginLink {
        path: SecretText::new(format!("/login/link?code={}", encode(code.reveal())))
    })))
}
