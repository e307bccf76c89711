//! The page of the shares that a user has given and received.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use knot_api::build;
use knot_api::shares::ShareRequest;
use knot_domain::accounts::{Caller, Grant, ListedShare, ListedShares, Receiver, Refusal};
use knot_routes::api::error::ApiError;
use knot_routes::api::shares::share;
use knot_routes::api::state::{Api, Shared};

use super::form::Fields;
use super::page::{LOGIN, PageError, Problem, Shell, show_as};
use super::route::{Page, get, page, post};

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/shares", LOGIN, get(list).post(create)), page("/shares/{id}/revoke", LOGIN, post(revoke))]
}

#[derive(Template)]
#[template(path = "shares.html")]
struct SharesPage {
    shell: Shell,
    problem: Option<Problem>,
    shares: ListedShares,
    /// The user's grants that allow sharing.
    shareable: Vec<Grant>,
    /// The values of the form.
    typed: ShareRequest,
}

impl SharesPage {
    fn is_to_group(listed: &ListedShare) -> bool {
        matches!(listed.share.receiver, Receiver::Group(_))
    }

    fn typed_name(&self) -> &str {
        self.typed.user.as_deref().or(self.typed.group.as_deref()).unwrap_or_default()
    }
}

/// Renders the page. Without `typed` input, the form suggests the first grant that the user may share.
async fn show(
    api: &Api,
    shell: Shell,
    by: &Caller,
    typed: Option<ShareRequest>,
    error: Option<ApiError>,
) -> Result<Response, PageError> {
    let id = by.user().ok_or(Refusal::NeedsUser)?;
    let shares = api.accounts.shares().list(by, id).await?;
    let shareable: Vec<Grant> = {
        let directory = api.accounts.directory();
        let grants = directory.user(id).into_iter().flat_map(|user| directory.user_grants(user));
        grants.filter(|grant| grant.allows_sharing()).cloned().collect()
    };

    let typed = typed.or_else(|| shareable.first().map(suggested_share)).unwrap_or_default();
    let problem = error.as_ref().map(Problem::from_error);
    let status = problem.as_ref().map_or(StatusCode::OK, |problem| problem.status);
    Ok(show_as(status, &SharesPage { shell, problem, shares, shareable, typed }))
}

fn suggested_share(grant: &Grant) -> ShareRequest {
    let collection = grant.collection().trim_end_matches('*').to_owned();
    build!(ShareRequest { collection, prefix: grant.prefix().to_owned() })
}

async fn list(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
) -> Result<Response, PageError> {
    show(&api, shell, &by, None, None).await
}

async fn create(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let is_group = fields.get("kind") == "group";
    let request = build!(ShareRequest {
        user: (!is_group).then(|| fields.text("receiver")),
        group: is_group.then(|| fields.text("receiver")),
        collection: fields.text("collection"),
        // Trimming would widen the share.
        prefix: fields.get("prefix").to_owned(),
        access: fields.get("access").into(),
    });

    match share(&api, &by, &request).await {
        Ok(_) => Ok(Redirect::to("/shares?done=share-created").into_response()),
        Err(error) => show(&api, shell, &by, Some(request), Some(error)).await,
    }
}

async fn revoke(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Response, PageError> {
    match api.accounts.shares().revoke(&by, &id).await {
        Ok(()) => Ok(Redirect::to("/shares?done=share-revoked").into_response()),
        Err(error) => show(&api, shell, &by, None, Some(error.into())).await,
    }
}
