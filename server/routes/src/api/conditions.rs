//! Middleware for the routes of one record, such as a user: a read gives its `ETag`, and a write honours `If-Match` and
//! `If-None-Match`. The [documents of applications](super::documents) handle these headers themselves.
//!
//! A read never answers 304. A response can hold more than its record, such as the state of a space.

use axum::extract::Request;
use axum::http::header;
use axum::response::Response;
use knot_domain::records::condition::{RecordCondition, record_etag};
use knot_engine::Precondition;

use super::error::ApiError;
use super::guard::is_safe;
use super::state::Shared;
use super::{etag, path};
use crate::handler::AnyHandler;

/// Adds the ETag to a read, or runs a write under the request's preconditions.
pub(super) async fn apply(
    api: Shared,
    collection: &'static str,
    request: Request,
    handler: AnyHandler,
) -> Result<Response, ApiError> {
    // The record's key follows its kind in the path, as in `/api/users/{user_id}`.
    let key = path::decode(request.uri().path().split('/').nth(3).unwrap_or_default())?;

    if is_safe(request.method()) {
        // Read the ETag first. One that is newer than the response would let the client overwrite an unseen change.
        let current = record_etag(&api.handle, collection, &key).await?;
        api.accounts.caught_up().await?;
        let mut response = handler.handle(request, api).await;
        if response.status().is_success() {
            response.headers_mut().insert(header::ETAG, etag::header(current));
        }
        return Ok(response);
    }

    let precondition = etag::precondition(request.headers())?;
    if precondition == Precondition::default() {
        return Ok(handler.handle(request, api).await);
    }
    Ok(RecordCondition { collection, key, precondition }.scope(handler.handle(request, api)).await)
}
