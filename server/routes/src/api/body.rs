//! Reads request bodies within size and time limits.

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderValue, header};
use bytes::BytesMut;
use http_body_util::BodyExt;
use knot_engine::EditError;
use knot_engine::documents::EditRefused;
use knot_formats::json;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::OwnedSemaphorePermit;

use super::error::{ApiError, RequestError};
use super::limits::{BODY_BYTES_MAX, DOCUMENT_TEXT_BYTES_MAX};
use super::state::Api;

/// How much of an oversized body to drain. A client that is still sending when the connection closes never sees the
/// error.
const DISCARD_BYTES_MAX: usize = 8 << 20;

/// Refuses a compressed or partial body.
pub(super) fn ensure_plain(headers: &HeaderMap) -> Result<(), ApiError> {
    let is_encoded = |coding: &HeaderValue| !coding.as_bytes().trim_ascii().eq_ignore_ascii_case(b"identity");
    if headers.get_all(header::CONTENT_ENCODING).iter().any(is_encoded) {
        return Err(RequestError::ContentEncoding.into());
    }
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(RequestError::ContentRange.into());
    }
    Ok(())
}

/// Reads a whole body of at most [`BODY_BYTES_MAX`].
pub async fn read(api: &Api, headers: &HeaderMap, body: Body) -> Result<Bytes, ApiError> {
    read_up_to(BODY_BYTES_MAX, api, headers, body).await
}

/// Like [`form`], but a body that announces its length may hold one large document. Keep the permit with the value.
pub(super) async fn large_form<T: DeserializeOwned>(
    api: &Api,
    headers: &HeaderMap,
    body: Body,
) -> Result<(T, Option<OwnedSemaphorePermit>), ApiError> {
    let announced = announced_bytes(&body);
    if announced <= BODY_BYTES_MAX {
        return Ok((form(api, headers, body).await?, None));
    }
    if announced > DOCUMENT_TEXT_BYTES_MAX {
        return Err(RequestError::BodyTooLong(DOCUMENT_TEXT_BYTES_MAX).into());
    }

    let permit = upload_permit(api).await?;
    let bytes = read_up_to(announced, api, headers, body).await?;
    if knot_formats::size::has_too_many_values(&bytes) {
        return Err(EditError::from(EditRefused::TooManyNodes).into());
    }
    let form =
        serde_json::from_value(parse(&bytes)?).map_err(|error| RequestError::InvalidFields(error.to_string()))?;
    Ok((form, Some(permit)))
}

pub(super) async fn json(api: &Api, headers: &HeaderMap, body: Body) -> Result<Value, ApiError> {
    parse(&read(api, headers, body).await?)
}

/// Reads a JSON body as the request type `T`.
pub(super) async fn form<T: DeserializeOwned>(api: &Api, headers: &HeaderMap, body: Body) -> Result<T, ApiError> {
    let value = json(api, headers, body).await?;
    serde_json::from_value(value).map_err(|error| RequestError::InvalidFields(error.to_string()).into())
}

/// Like [`form`], but an empty body gives the default.
pub(super) async fn form_or_default<T: DeserializeOwned + Default>(
    api: &Api,
    headers: &HeaderMap,
    body: Body,
) -> Result<T, ApiError> {
    let bytes = read(api, headers, body).await?;
    if bytes.is_empty() {
        return Ok(T::default());
    }
    serde_json::from_value(parse(&bytes)?).map_err(|error| RequestError::InvalidFields(error.to_string()).into())
}

pub(super) fn parse(bytes: &[u8]) -> Result<Value, ApiError> {
    json::read(bytes).map_err(|error| RequestError::Json(error).into())
}

/// Reads a whole body. The client gets one body timeout for each [`BODY_BYTES_MAX`] of `bytes_max`.
pub(super) async fn read_up_to(
    bytes_max: usize,
    api: &Api,
    headers: &HeaderMap,
    body: Body,
) -> Result<Bytes, ApiError> {
    ensure_plain(headers)?;

    let timeouts = u32::try_from(bytes_max.div_ceil(BODY_BYTES_MAX)).unwrap_or(u32::MAX);
    let limit = api.limits.body_timeout.saturating_mul(timeouts);
    match tokio::time::timeout(limit, collect(bytes_max, headers, body)).await {
        Ok(result) => result,
        Err(_) => Err(RequestError::BodyTimeout(limit).into()),
    }
}

/// The `Content-Length` of a body, or 0 if it has none.
fn announced_bytes(body: &Body) -> usize {
    usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX)
}

async fn collect(bytes_max: usize, headers: &HeaderMap, mut body: Body) -> Result<Bytes, ApiError> {
    let announced = announced_bytes(&body);
    if announced > bytes_max {
        // A client waiting for `100 Continue` has sent nothing to drain.
        if !headers.contains_key(header::EXPECT) && announced <= DISCARD_BYTES_MAX {
            discard(body, 0).await;
        }
        return Err(RequestError::BodyTooLong(bytes_max).into());
    }

    // A body of one frame is returned without a copy. A second frame moves the first into `joined`.
    let mut first = Bytes::new();
    let mut joined = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| RequestError::BodyBroken)?;
        let Ok(data) = frame.into_data() else { continue };
        let length = first.len() + joined.len() + data.len();
        if length > bytes_max {
            discard(body, length).await;
            return Err(RequestError::BodyTooLong(bytes_max).into());
        }

        if first.is_empty() && joined.is_empty() {
            first = data;
        } else {
            joined.reserve(announced.saturating_sub(joined.len()).max(data.len()));
            joined.extend_from_slice(&std::mem::take(&mut first));
            joined.extend_from_slice(&data);
        }
    }
    Ok(if joined.is_empty() { first } else { joined.freeze() })
}

/// Drains a body of which `length` bytes have been read, up to [`DISCARD_BYTES_MAX`].
async fn discard(mut body: Body, mut length: usize) {
    while length <= DISCARD_BYTES_MAX {
        match body.frame().await {
            Some(Ok(frame)) => length += frame.data_ref().map_or(0, Bytes::len),
            Some(Err(_)) | None => return,
        }
    }
}

/// Waits for the right to hold the JSON text of one large document in memory.
pub(super) async fn upload_permit(api: &Api) -> Result<OwnedSemaphorePermit, ApiError> {
    match tokio::time::timeout(api.limits.body_timeout, api.large_uploads.clone().acquire_owned()).await {
        Ok(Ok(permit)) => Ok(permit),
        Ok(Err(_)) | Err(_) => Err(ApiError::NotReady("too many large documents are being uploaded")),
    }
}
