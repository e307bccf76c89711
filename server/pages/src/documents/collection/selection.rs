//! The documents that a collection page or its export asks for.

use axum::Extension;
use axum::extract::State;
use http_body_util::BodyExt;
use knot_api::documents::DocumentPage;
use knot_domain::accounts::Access;
use knot_engine::ReadError;
use knot_engine::documents::Scope;
use knot_routes::api::error::{ApiError, RequestError};
use knot_routes::api::list;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;
use serde_json::value::RawValue;

use crate::form::Fields;

#[derive(Clone, Debug)]
pub(super) struct Selection {
    pub(super) scope: Scope,
    pub(super) collection: String,
    pub(super) prefix: String,
    pub(super) conditions: Vec<String>,
    /// As in the API. Empty for the order of the keys.
    pub(super) order: String,
}

impl Selection {
    pub(super) fn new(scope: Scope, collection: String, fields: &Fields) -> Self {
        let conditions = fields.list("where").into_iter().map(str::trim).filter(|text| !text.is_empty());
        let conditions = conditions.map(str::to_owned).collect();
        Self { scope, collection, prefix: fields.text("prefix"), conditions, order: fields.text("order") }
    }

    /// What the API would answer to this caller.
    pub(super) async fn page(
        &self,
        api: &Shared,
        access: &Access,
        (after, limit): (Option<&str>, usize),
        with_values: bool,
    ) -> Result<DocumentPage<Box<RawValue>>, ApiError> {
        let zone = match &self.scope {
            Scope::Global => String::new(),
            Scope::Zone(zone) => format!("/zones/{zone}"),
        };
        let mut url = format!("/api{zone}/documents/{}?limit={limit}&values={with_values}", encode(&self.collection));
        let texts = [("prefix", self.prefix.as_str()), ("order", &self.order), ("after", after.unwrap_or_default())];
        let conditions = self.conditions.iter().map(|condition| ("where", condition.as_str()));
        for (name, text) in texts.into_iter().chain(conditions).filter(|(_, text)| !text.is_empty()) {
            url.extend(["&", name, "=", &encode(text)]);
        }
        let uri = url.parse().map_err(|_| RequestError::UriTooLong)?;
        let response = list::list(State(api.clone()), Extension(access.clone()), uri).await?;
        let body = response.into_body().collect().await.map_err(|_| ReadError::Unreadable)?;
        Ok(serde_json::from_slice(&body.to_bytes()).map_err(|_| ReadError::Unreadable)?)
    }
}
