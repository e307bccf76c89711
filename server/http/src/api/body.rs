//! Reads request bodies within size and time limits.

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderValue, header};
use bytes::BytesMut;
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::{ApiError, RequestError};
use super::limits::BODY_BYTES_MAX;
use super::state::Api;
use crate::json;

/// How much of an oversized body to drain. A client that is still sending when the connection closes never sees the
/// error.
const DISCARD_BYTES_MAX: usize = 8 << 20;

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

pub(crate) async fn read(api: &Api, headers: &HeaderMap, body: Body) -> Result<Bytes, ApiError> {
    ensure_plain(headers)?;
    let limit = api.limits.body_timeout;
    match tokio::time::timeout(limit, collect(headers, body)).await {
        Ok(result) => result,
        Err(_) => Err(RequestError::BodyTimeout(limit).into()),
    }
}

pub(super) async fn json(api: &Api, headers: &HeaderMap, body: Body) -> Result<Value, ApiError> {
    parse(&read(api, headers, body).await?)
}

pub(super) async fn form<T: DeserializeOwned>(api: &Api, headers: &HeaderMap, body: Body) -> Result<T, ApiError> {
    let value = json(api, headers, body).await?;
    serde_json::from_value(value).map_err(|error| RequestError::InvalidFields(error.to_string()).into())
}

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

async fn collect(headers: &HeaderMap, mut body: Body) -> Result<Bytes, ApiError> {
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    if announced > BODY_BYTES_MAX {
        // A client waiting for `100 Continue` has sent nothing to drain.
        if !headers.contains_key(header::EXPECT) && announced <= DISCARD_BYTES_MAX {
            discard(body, 0).await;
        }
        return Err(RequestError::BodyTooLong.into());
    }
    let mut bytes = Bytes::new();
    let mut joined = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| RequestError::BodyBroken)?;
        let Ok(data) = frame.into_data() else { continue };
        let length = bytes.len() + joined.len() + data.len();
        if length > BODY_BYTES_MAX {
            discard(body, length).await;
            return Err(RequestError::BodyTooLong.into());
        }
        // Avoid copying single-frame bodies.
        if bytes.is_empty() && joined.is_empty() {
            bytes = data;
        } else {
            joined.reserve(announced.saturating_sub(joined.len()).max(data.len()));
            joined.extend_from_slice(&std::mem::take(&mut bytes));
            joined.extend_from_slice(&data);
        }
    }
    Ok(if joined.is_empty() { bytes } else { joined.freeze() })
}

async fn discard(mut body: Body, mut length: usize) {
    while length <= DISCARD_BYTES_MAX {
        match body.frame().await {
            Some(Ok(frame)) => length += frame.data_ref().map_or(0, Bytes::len),
            Some(Err(_)) | None => return,
        }
    }
}
