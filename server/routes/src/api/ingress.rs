//! The outermost layer around the API and pages: header limits, metrics, the log and unknown paths.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Uri, Version, header};
use axum::response::{IntoResponse, Response};
use tokio::time::Instant;

use super::error::{ApiError, RequestError};
use super::guard::{RouteLabel, authenticate};
use super::limits::{HEADER_BYTES_MAX, HEADERS_MAX, URI_BYTES_MAX};
use super::request_log::RequestLine;
use super::state::Shared;
use super::{path, web_ports};
use crate::metrics::Route;

/// The headers with which some clients ask a server to use another method than the request's own.
const METHOD_OVERRIDES: [&str; 3] = ["x-http-method-override", "x-http-method", "x-method-override"];

/// Validates the request head, records metrics and logs the request.
pub(super) async fn observe<F: Future<Output = Response>>(
    api: Shared,
    request: Request,
    handle: impl FnOnce(Request, Shared) -> F,
) -> Response {
    let began = Instant::now();
    let method = request.method().clone();
    if let Some(address) = web_ports::address_of(request.headers()) {
        // The errors and delays of a user's application are not those of knot, so the metrics leave them out.
        return Box::pin(web_ports::serve(api, address, request)).await;
    }

    let line = RequestLine::new(&api, &request);
    let response = match check_head(&request) {
        Ok(()) => handle(request, Arc::clone(&api)).await,
        Err(error) => Box::pin(refuse(&api, request.uri(), request.headers(), error)).await,
    };

    let path = response.extensions().get().map_or("other", |RouteLabel(path)| path);
    api.metrics.on_response(Route::new(&method, path), response.status(), began.elapsed());
    line.log(&api, &response, began.elapsed());
    response
}

/// Handles unknown paths. Anonymous API callers get 401, as on known paths.
pub(super) async fn not_found(State(api): State<Shared>, request: Request) -> Response {
    let uri = request.uri();
    let headers = request.headers();
    let error = match authenticate(&api, request.method(), headers).await {
        Ok(None) if is_api(uri.path()) => ApiError::Unauthorized,
        Ok(_) => ApiError::NoRoute,
        Err(error) => error,
    };
    refuse(&api, uri, headers, error).await
}

/// Renders HTML for browsers and JSON otherwise.
async fn refuse(api: &Shared, uri: &Uri, headers: &HeaderMap, error: ApiError) -> Response {
    let accepted = headers.get(header::ACCEPT).and_then(|kinds| kinds.to_str().ok());
    if accepted.is_some_and(|kinds| kinds.contains("text/html")) && !is_api(uri.path()) {
        (api.pages.error_page)(api, uri, headers, error).await
    } else {
        error.into_response()
    }
}

pub(super) fn is_api(path: &str) -> bool {
    path == "/api" || path.starts_with("/api/")
}

/// Refuses a request whose head is too large, or could be understood in more than one way.
fn check_head(request: &Request) -> Result<(), ApiError> {
    let uri = request.uri();
    let headers = request.headers();

    if uri.path_and_query().is_some_and(|text| text.as_str().len() > URI_BYTES_MAX) {
        return Err(RequestError::UriTooLong.into());
    }
    // Decode first: axum's path extractor has a different error format.
    if uri.path().contains('%') {
        path::decode(uri.path())?;
    }

    if headers.len() > HEADERS_MAX {
        return Err(RequestError::TooManyHeaders.into());
    }
    let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if bytes > HEADER_BYTES_MAX {
        return Err(RequestError::HeadersTooLong.into());
    }

    let hosts = headers.get_all(header::HOST).iter().count();
    if hosts > 1 || (hosts == 0 && request.version() >= Version::HTTP_11) {
        let why = "HTTP/1.1 requires exactly one Host header";
        return Err(RequestError::BadHeader { name: "Host", why }.into());
    }

    // hyper only decodes `chunked`.
    let encodings = headers.get_all(header::TRANSFER_ENCODING).iter().map(HeaderValue::as_bytes);
    if encodings.map(<[u8]>::trim_ascii).any(|encoding| !encoding.eq_ignore_ascii_case(b"chunked")) {
        return Err(RequestError::TransferEncoding.into());
    }

    let mut methods = METHOD_OVERRIDES.iter().flat_map(|name| headers.get_all(*name));
    if methods.any(|method| !method.as_bytes().eq_ignore_ascii_case(request.method().as_str().as_bytes())) {
        return Err(RequestError::MethodOverride.into());
    }
    Ok(())
}
