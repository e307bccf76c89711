//! Errors for malformed or oversized requests.

use std::time::Duration;

use axum::http::StatusCode;
use knot_domain::documents::search::SyntaxError;
use knot_formats::import::Problem;
use knot_formats::json::JsonError;

use super::{ApiError, ErrorParts, PATCH_TYPES, parts};
use crate::api::limits::{HEADER_BYTES_MAX, HEADERS_MAX, URI_BYTES_MAX};

#[derive(Clone, Debug, PartialEq)]
pub enum RequestError {
    UriTooLong,
    TooManyHeaders,
    HeadersTooLong,
    /// The body exceeds this many bytes.
    BodyTooLong(usize),
    HeadTimeout(Duration),
    BodyTimeout(Duration),
    BodyBroken,
    /// Invalid JSON, or JSON that cannot be stored exactly.
    Json(JsonError),
    Import(Problem),
    /// Valid JSON of the wrong shape. Holds the hint.
    BadBody(&'static str),
    InvalidFields(String),
    PatchType,
    ContentEncoding,
    ContentRange,
    TransferEncoding,
    MethodOverride,
    /// A form lacks its `was` field.
    NoBaseline,
    /// In a batch, a write with the base `previous` follows no write of its document.
    NoPreviousWrite,
    BadPath(&'static str),
    /// An invalid `?at=` version.
    BadAt(&'static str),
    BadQuery(String),
    Syntax(SyntaxError),
    /// A query would read more than these limits allow.
    ScanTooLarge {
        documents: usize,
        bytes: usize,
    },
    BadHeader {
        name: &'static str,
        why: &'static str,
    },
}

impl From<SyntaxError> for ApiError {
    fn from(error: SyntaxError) -> Self {
        RequestError::Syntax(error).into()
    }
}

pub(super) fn describe(error: &RequestError) -> ErrorParts {
    let (status, error, hint) = match error {
        RequestError::Json(error) => return parts(StatusCode::BAD_REQUEST, error.to_string(), error.hint.clone()),
        RequestError::Import(Problem { error, hint }) => {
            return ErrorParts { status: StatusCode::BAD_REQUEST, message: error.clone(), hint: hint.clone() };
        }
        RequestError::NoPreviousWrite => (
            StatusCode::BAD_REQUEST,
            "the base `previous` needs a write with the same key just before it".to_owned(),
            "put the writes of one document next to each other, and give the first an etag or `none` as its base",
        ),
        RequestError::UriTooLong => (
            StatusCode::URI_TOO_LONG,
            format!("the path and query exceed {URI_BYTES_MAX} bytes"),
            "keys are limited to 512 bytes",
        ),
        RequestError::TooManyHeaders => (
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            format!("the request has more than {HEADERS_MAX} header fields"),
            "send fewer headers",
        ),
        RequestError::HeadersTooLong => (
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            format!("the headers exceed {HEADER_BYTES_MAX} bytes"),
            "send smaller headers",
        ),
        RequestError::BodyTooLong(bytes_max) => {
            (StatusCode::PAYLOAD_TOO_LARGE, format!("the body exceeds {bytes_max} bytes"), "split the document")
        }
        RequestError::HeadTimeout(limit) => (
            StatusCode::REQUEST_TIMEOUT,
            format!("the request headers did not arrive within {} s", limit.as_secs_f32()),
            "check your connection and retry",
        ),
        RequestError::BodyTimeout(limit) => (
            StatusCode::REQUEST_TIMEOUT,
            format!("the body did not arrive within {} s", limit.as_secs_f32()),
            "check your connection and retry",
        ),
        RequestError::BodyBroken => {
            (StatusCode::BAD_REQUEST, "the body is truncated or incorrectly framed".to_owned(), "retry the request")
        }
        RequestError::BadBody(hint) => (StatusCode::BAD_REQUEST, "invalid request body".to_owned(), *hint),
        RequestError::InvalidFields(why) => (
            StatusCode::BAD_REQUEST,
            format!("invalid request body: {why}"),
            "see /api/openapi.json for the request schema",
        ),
        RequestError::PatchType => (
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            format!("unsupported Content-Type: PATCH accepts {PATCH_TYPES}"),
            "for a merge patch, send the fields to change, with null to remove a field",
        ),
        RequestError::ContentEncoding => (
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "compressed request bodies are not supported".to_owned(),
            "send it uncompressed, without Content-Encoding",
        ),
        RequestError::ContentRange => (
            StatusCode::BAD_REQUEST,
            "Content-Range is not supported".to_owned(),
            "send the whole document, or use PATCH for a partial update",
        ),
        RequestError::TransferEncoding => (
            StatusCode::NOT_IMPLEMENTED,
            "the only supported Transfer-Encoding is `chunked`".to_owned(),
            "send the body uncompressed, either chunked or with a Content-Length",
        ),
        RequestError::MethodOverride => (
            StatusCode::BAD_REQUEST,
            "method override headers are not supported".to_owned(),
            "use the HTTP method directly instead of X-HTTP-Method-Override or similar headers",
        ),
        RequestError::NoBaseline => (
            StatusCode::BAD_REQUEST,
            "the form is missing its original values".to_owned(),
            "nothing was saved; reload the page",
        ),
        RequestError::BadPath(why) => (
            StatusCode::BAD_REQUEST,
            (*why).to_owned(),
            "percent-encode all UTF-8 bytes except letters, digits and - . _ ~",
        ),
        RequestError::BadAt(why) => (
            StatusCode::BAD_REQUEST,
            (*why).to_owned(),
            "see the document's history (/history, knot doc history) for the hashes",
        ),
        RequestError::BadQuery(why) => (
            StatusCode::BAD_REQUEST,
            format!("invalid query: {why}"),
            "see docs/reference/http-api.md for the supported parameters",
        ),
        RequestError::Syntax(error) => (StatusCode::BAD_REQUEST, format!("invalid query: {error}"), error.hint),
        RequestError::ScanTooLarge { documents, bytes } => (
            StatusCode::UNPROCESSABLE_ENTITY,
            format!("`order` and `count` read at most {documents} documents or {} MiB", bytes >> 20),
            "narrow the list with `prefix`, or page through it without them",
        ),
        RequestError::BadHeader { name, why } => (StatusCode::BAD_REQUEST, format!("invalid {name} header"), *why),
    };
    parts(status, error, hint)
}
