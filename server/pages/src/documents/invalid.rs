//! The page of the documents that break their collection's schema.

use askama::Template;
use axum::Extension;
use axum::extract::{Path, Query, State};
use axum::http::Uri;
use axum::response::Response;
use knot_api::schemas::{InvalidPage, InvalidQuery};
use knot_domain::accounts::Caller;
use knot_engine::documents::Scope;
use knot_routes::api::error::ApiError;
use knot_routes::api::path::{collection_name, encode};
use knot_routes::api::state::Shared;

use super::scope_of;
use crate::page::{PageError, Shell, show};

#[derive(Template)]
#[template(path = "collection_invalid.html")]
struct InvalidDocumentsPage {
    shell: Shell,
    name: String,
    /// `global` or `zone`.
    scope: String,
    page: InvalidPage,
}

pub(super) async fn read(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path((name, scope)): Path<(String, String)>,
    uri: Uri,
) -> Result<Response, PageError> {
    let name = collection_name(&name)?;
    let Query(mut query) = Query::<InvalidQuery>::try_from_uri(&uri).unwrap_or_default();
    query.zone = (scope_of(&api, &scope)? != Scope::Global).then(|| api.zone.to_string());

    let page = api.documents.invalid(&api.access(&by), &name, query).await.map_err(ApiError::from)?;
    Ok(show(&InvalidDocumentsPage { shell, name, scope, page }))
}

impl InvalidDocumentsPage {
    fn encoded(key: &str) -> String {
        encode(key)
    }
}
