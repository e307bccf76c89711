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
    /// The parameter `order` of the API's list. It is empty for the order of the keys.
    pub(super) order: String,
}

/// Which part of a selection to read.
pub(super) struct PageRequest<'a> {
    /// The cursor that the previous page has returned.
    pub(super) after: Option<&'a str>,
    pub(super) limit: usize,
    pub(super) with_values: bool,
}

impl Selection {
    pub(super) fn new(scope: Scope, collection: String, fields: &Fields) -> Self {
        let conditions = fields.list("where").into_iter().map(str::trim).filter(|text| !text.is_empty());
        let conditions = conditions.map(str::to_owned).collect();
        Self { scope, collection, prefix: fields.text("prefix"), conditions, order: fields.text("order") }
    }

    /// Calls the API's list handler as this caller, so that the same grants and limits apply.
    pub(super) async fn page(
        &self,
        api: &Shared,
        access: &Access,
        request: PageRequest<'_>,
    ) -> Result<DocumentPage<Box<RawValue>>, ApiError> {
        let uri = self.api_url(request).parse().map_err(|_| RequestError::UriTooLong)?;
        let response =
            list::list(State(api.clone()), Extension(access.clone()), uri, axum::http::HeaderMap::new()).await?;
        let body = response.into_body().collect().await.map_err(|_| ReadError::Unreadable)?;
        Ok(serde_json::from_slice(&body.to_bytes()).map_err(|_| ReadError::Unreadable)?)
    }

    fn api_url(&self, PageRequest { after, limit, with_values }: PageRequest<'_>) -> String {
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
        url
    }
}
