//! The page for a collection's indexes, schema and default time to live.
//!
//! Each form changes one setting, and the server takes the others from storage. So an old page overwrites nothing else.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use knot_api::build;
use knot_api::documents::{CollectionRequest, CollectionView};
use knot_domain::accounts::Caller;
use knot_routes::api::path::{collection_name, encode};
use knot_routes::api::state::Shared;
use knot_routes::api::{collections, rules};

use crate::form::Fields;
use crate::page::{PageError, Problem, Shell, show_as};
use crate::size::format_bytes;

#[derive(Template)]
#[template(path = "collection_settings.html")]
struct SettingsPage {
    shell: Shell,
    problem: Option<Problem>,
    settings: CollectionView,
    /// The field to index that the user has typed. It is empty unless saving has failed.
    field: String,
    ttl: String,
    schema: String,
}

pub(super) async fn read(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Path(name): Path<String>,
) -> Result<Response, PageError> {
    let settings = collections::view(&api, &collection_name(&name)?).await?;
    let ttl = settings.ttl.clone().unwrap_or_default();
    let schema = schema_text(&settings);
    Ok(show_as(StatusCode::OK, &SettingsPage { shell, problem: None, settings, field: String::new(), ttl, schema }))
}

pub(super) async fn change(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let name = collection_name(&name)?;
    let settings = collections::view(&api, &name).await?;

    let field = fields.text("field");
    let ttl = if fields.has("ttl") { fields.text("ttl") } else { settings.ttl.clone().unwrap_or_default() };
    let schema = if fields.has("schema") { fields.get("schema").to_owned() } else { schema_text(&settings) };

    // A blank schema or time to live removes that setting.
    let saved = if fields.has("schema") {
        let json = if schema.trim().is_empty() { None } else { Some(schema.as_bytes()) };
        rules::save_schema(&api, &by, &name, json).await
    } else {
        let ttl = if ttl.is_empty() { None } else { Some(ttl.clone()) };
        let request = build!(CollectionRequest { indexes: edited_indexes(&settings, &fields), ttl });
        collections::save(&api, &by, &name, request).await
    };
    let Err(error) = saved else {
        return Ok(Redirect::to(&format!("/collections/{}", encode(&name))).into_response());
    };

    let problem = Problem::from_error(&error);
    Ok(show_as(problem.status, &SettingsPage { shell, problem: Some(problem), settings, field, ttl, schema }))
}

/// The stored indexes, without the one that the form drops and with the one that it adds.
fn edited_indexes(settings: &CollectionView, fields: &Fields) -> Vec<String> {
    let mut indexes = settings.indexes.clone();
    indexes.retain(|index| index != fields.get("drop"));
    if fields.has("field") {
        indexes.push(fields.text("field"));
    }
    indexes
}

fn schema_text(settings: &CollectionView) -> String {
    settings.schema.as_ref().map(|schema| format!("{schema:#}")).unwrap_or_default()
}

impl SettingsPage {
    /// Describes the state of the indexes in each scope. A zone without indexed documents is left out.
    fn progress(&self) -> Vec<String> {
        let shown = self.settings.index_status.iter().filter(|status| status.zone.is_none() || status.documents > 0);
        let lines = shown.map(|status| {
            let scope = status.zone.as_ref().map_or("Global".to_owned(), |zone| format!("Zone {zone}"));
            let state = status.state.replace('_', " ");
            let memory = format_bytes(status.bytes as u64);
            format!("{scope}: {state} on this server. Documents: {}. Memory: {memory}.", status.documents)
        });
        lines.collect()
    }
}
