//! The page that creates, lists and revokes invitations.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use knot_api::build;
use knot_api::invitations::InvitationRequest;
use knot_domain::accounts::{Caller, Directory, Invitation, Permission};
use knot_routes::api::error::ApiError;
use knot_routes::api::invitations::invite;
use knot_routes::api::operation::Needs;
use knot_routes::api::state::{Api, Shared};

use super::form::Fields;
use super::moment::Moment;
use super::page::{PageError, Problem, Shell, show_as};
use super::route::{Page, get, page, post};
use super::users::{Checkbox, group_choices, role_choices};

pub(crate) fn pages() -> Vec<Page> {
    const USERS: Needs = Needs::OneOf(&[Permission::ManageUsers]);
    vec![page("/invitations", USERS, get(list).post(create)), page("/invitations/{id}/revoke", USERS, post(revoke))]
}

struct InvitationRow {
    id: String,
    note: String,
    /// The names of its roles and groups.
    gives: String,
    expires: Moment,
}

impl InvitationRow {
    fn new(directory: &Directory, invitation: Invitation, now: i64) -> Self {
        let mut names = Vec::new();
        for role in invitation.roles.iter().filter_map(|id| directory.role(id)) {
            names.push(directory.role_name(&role).into_owned());
        }
        for group in invitation.groups.iter().filter_map(|id| directory.group(id)) {
            names.push(directory.group_name(group).into_owned());
        }

        let expires = Moment::new(invitation.expires_at, now);
        Self { id: invitation.id, note: invitation.note, gives: names.join(", "), expires }
    }
}

#[derive(Template)]
#[template(path = "invitations.html")]
struct InvitationsPage {
    shell: Shell,
    problem: Option<Problem>,
    /// The sign-up link of the invitation that was just created.
    link: Option<String>,
    note: String,
    roles: Vec<Checkbox>,
    groups: Vec<Checkbox>,
    rows: Vec<InvitationRow>,
}

impl InvitationsPage {
    /// Lists the open invitations, and fills the form with `typed`.
    async fn new(api: &Api, shell: Shell, typed: InvitationRequest) -> Result<Self, ApiError> {
        api.accounts.ready().await?;
        let invitations = api.accounts.sign_up().invitations().list().await?;

        let directory = api.accounts.directory();
        let now = api.accounts.now();
        Ok(Self {
            shell: shell.watching(&[("watch", "accounts")]),
            problem: None,
            link: None,
            note: typed.note,
            roles: role_choices(&directory, &typed.roles),
            groups: group_choices(&directory, &typed.groups),
            rows: invitations.into_iter().map(|invitation| InvitationRow::new(&directory, invitation, now)).collect(),
        })
    }

    fn refused(self, error: &ApiError) -> Response {
        let problem = Problem::from_error(error);
        show_as(problem.status, &Self { problem: Some(problem), ..self })
    }
}

async fn list(State(api): State<Shared>, Extension(shell): Extension<Shell>) -> Result<Response, PageError> {
    Ok(show_as(StatusCode::OK, &InvitationsPage::new(&api, shell, InvitationRequest::default()).await?))
}

async fn create(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let request =
        build!(InvitationRequest { note: fields.text("note"), roles: fields.all("role"), groups: fields.all("group") });

    match invite(&api, &by, request.clone()).await {
        Ok(created) => {
            let page = InvitationsPage::new(&api, shell, InvitationRequest::default()).await?;
            Ok(show_as(StatusCode::CREATED, &InvitationsPage { link: Some(created.url.reveal().to_owned()), ..page }))
        }
        Err(error) => Ok(InvitationsPage::new(&api, shell, request).await?.refused(&error)),
    }
}

async fn revoke(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    match api.accounts.sign_up().invitations().revoke(&by, &id).await {
        Ok(()) => Ok(Redirect::to("/invitations?done=invitation-revoked").into_response()),
        Err(error) => Ok(InvitationsPage::new(&api, shell, InvitationRequest::default()).await?.refused(&error.into())),
    }
}
