//! The route that lists a collection, and the streaming of other long lists.

use std::convert::Infallible;
use std::mem;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use knot_api::bulk::EXPORT_LINES;
use knot_domain::accounts::Access;
use knot_domain::documents::list::{self, CHUNK_BYTES, ListRequest, Listed, Page, PageJson};
use serde::{Deserialize, Serialize};

use super::error::ApiError;
use super::state::{Api, Shared};
use super::{path, query};

/// Names the field whose index a list has used.
pub(super) const INDEX_HEADER: HeaderName = HeaderName::from_static("knot-index");

pub async fn list(
    State(api): State<Shared>,
    Extension(access): Extension<Access>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    if headers.get(header::ACCEPT).is_some_and(|accepted| accepted == EXPORT_LINES) {
        return export(&api, &access, &uri).await;
    }

    let (scope, collection) = path::collection(uri.path())?;
    let (query, [conditions, keys]) = query::parse_repeating(&uri, ["where", "key"])?;
    let request = ListRequest { scope, collection, query, conditions, keys };
    let Listed { json, index } = list::list(api.documents.holdings(), &api.indexes, &access, request).await?;

    let mut response = json_response(body_of(json));
    if let Some(field) = index.and_then(|field| HeaderValue::try_from(path::encode(&field)).ok()) {
        response.headers_mut().insert(INDEX_HEADER, field);
    }
    Ok(response)
}

/// The parameters of a list that an export has too.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportQuery {
    #[serde(default)]
    prefix: String,
    after: Option<String>,
}

async fn export(api: &Api, access: &Access, uri: &Uri) -> Result<Response, ApiError> {
    let ExportQuery { prefix, after } = query::parse(uri)?;
    let page = list::export(api.documents.holdings(), access, path::collection(uri.path())?, &prefix, after).await?;
    Ok(([(header::CONTENT_TYPE, EXPORT_LINES), (header::CACHE_CONTROL, "no-store")], body_of(page)).into_response())
}

fn body_of(page: PageJson) -> Body {
    match page {
        PageJson::Whole(json) => json.into(),
        PageJson::Streamed(page) => Body::from_stream(stream::unfold(page, Page::next).map(Ok::<_, Infallible>)),
    }
}

pub(super) fn json_response(body: Body) -> Response {
    ([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response()
}

/// Streams `before`, comma-separated rows, then `after`. Single-chunk responses have a length, for clients without
/// chunked encoding.
pub(super) fn rows<T: Serialize>(
    before: String,
    rows: impl Iterator<Item = T> + Send + 'static,
    after: String,
) -> Response {
    let mut rows = rows.enumerate().fuse();
    let mut json = before.into_bytes();
    let mut after = Some(after);
    let mut chunks = std::iter::from_fn(move || {
        while json.len() < CHUNK_BYTES
            && let Some((index, row)) = rows.next()
        {
            if index > 0 {
                json.push(b',');
            }
            // Serializing rows to memory cannot fail.
            let _ = serde_json::to_writer(&mut json, &row);
        }

        // A chunk that is not full means that the rows have ended.
        if json.len() < CHUNK_BYTES {
            json.extend(after.take().unwrap_or_default().into_bytes());
        }
        let chunk = Bytes::from(mem::take(&mut json));
        (!chunk.is_empty()).then_some(chunk)
    })
    .fuse();

    let first = chunks.next().unwrap_or_default();
    let body = match chunks.next() {
        None => first.into(),
        Some(second) => {
            let chunks = [first, second].into_iter().chain(chunks);
            Body::from_stream(stream::iter(chunks.map(Ok::<_, Infallible>)))
        }
    };
    json_response(body)
}
