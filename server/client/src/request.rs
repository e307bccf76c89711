//! A request to any route.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue, UPGRADE};
use hyper::{HeaderMap, Method, Request};
use serde::Serialize;

use crate::error::Error;
use crate::url::ServerUrl;

/// A request for [`Client::call`](crate::Client::call). The client treats `GET` and `HEAD` as reads, and all other methods
/// as writes.
#[derive(Clone)]
pub struct ApiRequest {
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Bytes,
    pub(crate) extra_wait: Duration,
}

impl ApiRequest {
    /// `path` must be percent-encoded, and may include a query.
    #[must_use]
    pub fn new(method: Method, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), headers: HeaderMap::new(), body: Bytes::new(), extra_wait: Duration::ZERO }
    }

    /// A `GET` request.
    #[must_use]
    pub fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path)
    }

    /// Appends the fields of `query` as parameters, except those that are `None`. A list repeats its parameter.
    pub fn query(mut self, query: &impl Serialize) -> Result<Self, Error> {
        let query = serde_html_form::to_string(query).map_err(|error| Error::Encode(error.to_string()))?;
        if !query.is_empty() {
            self.path.push(if self.path.contains('?') { '&' } else { '?' });
            self.path.push_str(&query);
        }
        Ok(self)
    }

    /// Sends `value` as `application/json`.
    pub fn json(self, value: &(impl Serialize + ?Sized)) -> Result<Self, Error> {
        self.json_as("application/json", value)
    }

    /// Sets the body and its `Content-Type`.
    ///
    /// # Panics
    /// If `media_type` is not valid in a header.
    #[must_use]
    pub fn body(mut self, media_type: &'static str, body: impl Into<Bytes>) -> Self {
        self.headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
        self.body = body.into();
        self
    }

    /// Sets a header. Fails on invalid characters.
    pub fn header(mut self, name: &'static str, value: &str) -> Result<Self, Error> {
        let header = HeaderName::try_from(name).map_err(|_| Error::InvalidPart(name))?;
        let value = HeaderValue::from_str(value).map_err(|_| Error::InvalidPart(name))?;
        self.headers.insert(header, value);
        Ok(self)
    }

    /// Extends the response timeout, for a request that asks the server to wait.
    #[must_use]
    pub fn waiting(mut self, wait: Duration) -> Self {
        self.extra_wait = self.extra_wait.saturating_add(wait);
        self
    }

    pub(crate) fn json_as(self, media_type: &'static str, value: &(impl Serialize + ?Sized)) -> Result<Self, Error> {
        let json = serde_json::to_vec(value).map_err(|error| Error::Encode(error.to_string()))?;
        Ok(self.body(media_type, json))
    }

    pub(crate) fn is_read(&self) -> bool {
        self.method.is_safe()
    }

    pub(crate) fn is_delete(&self) -> bool {
        self.method == Method::DELETE
    }

    pub(crate) fn has_header(&self, name: &str) -> bool {
        self.headers.contains_key(name)
    }

    pub(crate) fn is_upgrade(&self) -> bool {
        self.headers.contains_key(UPGRADE)
    }

    /// The path without its query. A document's history counts as the document.
    pub(crate) fn resource(&self) -> &str {
        let path = self.path.split('?').next().unwrap_or_default();
        path.strip_suffix("/history").unwrap_or(path)
    }

    pub(crate) fn to_http(&self, url: &ServerUrl) -> Result<Request<Full<Bytes>>, Error> {
        if !self.path.starts_with('/') {
            return Err(Error::InvalidPart("the path"));
        }
        let request = Request::builder().method(&self.method).uri(&self.path).body(Full::new(self.body.clone()));
        let mut request = request.map_err(|_| Error::InvalidPart("the path"))?;

        *request.headers_mut() = self.headers.clone();
        let host = HeaderValue::from_str(url.authority()).map_err(|_| Error::InvalidPart("the URL"))?;
        request.headers_mut().insert(HOST, host);
        Ok(request)
    }
}

/// Omits the headers and the body, which may hold a password or a token.
impl fmt::Debug for ApiRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiRequest").field("method", &self.method).field("path", &self.path).finish_non_exhaustive()
    }
}
