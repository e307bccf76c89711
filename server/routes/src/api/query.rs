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

/// Like [`parse`], but returns all values of the parameters `names` separately. They may repeat.
pub(super) fn parse_repeating<T: DeserializeOwned + Default, const N: usize>(
    uri: &Uri,
    names: [&str; N],
) -> Result<(T, [Vec<String>; N]), ApiError> {
    let mut repeated = [const { Vec::new() }; N];
    // The other pairs stay encoded, and form a new URI from which `T` is parsed.
    let mut others = String::from("/?");
    let pairs = uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
    for (pair, (name, value)) in pairs.zip(parse::<Vec<(String, String)>>(uri)?) {
        match names.iter().position(|known| *known == name) {
            Some(at) => repeated[at].push(value),
            None => others.extend([pair, "&"]),
        }
    }

    let others = others.parse().map_err(|_| RequestError::BadQuery("it is not part of a URL".to_owned()))?;
    Ok((parse(&others)?, repeated))
}
