//! Query parameters. Unknown names are rejected.

use axum::extract::Query;
use axum::http::Uri;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::error::{ApiError, RequestError};

/// No parameters.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NoQuery {}

pub(super) fn parse<T: DeserializeOwned + Default>(uri: &Uri) -> Result<T, ApiError> {
    if uri.query().is_none() {
        return Ok(T::default());
    }
    Query::try_from_uri(uri).map(|Query(query)| query).map_err(|error| {
        let text = error.body_text();
        RequestError::BadQuery(text.trim_start_matches("Failed to deserialize query string: ").to_owned()).into()
    })
}
