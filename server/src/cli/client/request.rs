//! A request to the HTTP API, and its response.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use knot_api::documents::percent_encode;
use knot_client::ApiRequest;
use serde::Serialize;
use serde_json::Value;

use super::error::{ClientError, translate};

/// A request builder.
#[derive(Clone, Debug)]
pub struct Ask(pub(super) ApiRequest);

impl Ask {
    /// `path` must be percent-encoded and may include a query.
    #[must_use]
    pub fn new(method: Method, path: String) -> Self {
        Self(ApiRequest::new(method, path))
    }

    /// Sets the request's body. `kind` is its `Content-Type`.
    #[must_use]
    pub fn body(self, kind: &'static str, body: impl Into<Bytes>) -> Self {
        Self(self.0.body(kind, body))
    }

    /// Sets the header if there is a value. Fails on invalid characters.
    pub fn header(self, name: &'static str, value: Option<&str>) -> Result<Self, ClientError> {
        let Some(value) = value else { return Ok(self) };
        self.0.header(name, value).map(Self).map_err(translate)
    }

    /// Extends the response timeout.
    #[must_use]
    pub fn waiting(self, wait: Duration) -> Self {
        Self(self.0.waiting(wait))
    }

    /// Appends the fields of `query` as parameters.
    pub(in crate::cli) fn parameters(self, query: &impl Serialize) -> Result<Self, ClientError> {
        self.0.query(query).map(Self).map_err(translate)
    }
}

/// A successful response.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The HTTP status, which tells for example a creation from an update.
    pub status: StatusCode,
    /// The document's etag, without quotes.
    pub etag: Option<String>,
    /// The parsed body, or null if it is empty.
    pub body: Value,
}

/// Appends the parameters that have values.
#[must_use]
pub fn with_query(path: &str, parameters: &[(&str, Option<String>)]) -> String {
    let mut full = path.to_owned();
    let mut separator = '?';
    for (name, value) in parameters {
        if let Some(value) = value {
            full.push(separator);
            full.push_str(name);
            full.push('=');
            full.push_str(&percent_encode(value));
            separator = '&';
        }
    }
    full
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_encoded() {
        let query = [("prefix", Some("a&b".to_owned())), ("after", None), ("limit", Some("5".to_owned()))];
        assert_eq!(with_query("/x", &query), "/x?prefix=a%26b&limit=5");
    }
}
