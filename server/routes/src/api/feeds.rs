//! The route that sends several [change feeds](super::changes) on one connection.
//!
//! It only reads. It is a POST because the documents that a reader has stored do not fit into a URL.

use std::convert::Infallible;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use knot_api::build;
use knot_api::feeds::{FEEDS_MAX, FeedRefusal, FeedsRequest, RequestedFeed, STORED_MAX};
use knot_domain::accounts::Access;
use knot_domain::documents::error::DocumentError;
use knot_domain::documents::feed::{Feed, Multiplexer};
use knot_engine::documents::Scope;

use super::error::{ApiError, RequestError};
use super::limits::FEEDS_REQUEST_BYTES_MAX;
use super::state::Shared;
use super::{body, changes, guard, path};

pub(super) const PATH: &str = "/api/feeds";

/// A response extension with the number of feeds in its stream. Each counts against the limits on feeds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FeedCount(pub(crate) u32);

pub(super) async fn feeds(
    State(api): State<Shared>,
    Extension(access): Extension<Access>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let bytes = body::read_up_to(FEEDS_REQUEST_BYTES_MAX, &api, &headers, body).await?;
    let FeedsRequest { feeds, zone, .. } = parse(&bytes)?;
    drop(bytes);

    let scope = zone.map_or(Ok(Scope::Global), path::zone)?;
    match api.documents.holdings().ensure_scope(&scope).await {
        Err(DocumentError::Elsewhere { .. }) if !guard::may_see_servers(access.caller()) => {
            return Err(ApiError::HeldElsewhere);
        }
        held => held?,
    }

    let mut multiplexer = Multiplexer::default();
    let mut count = 0;
    for (index, requested) in feeds.into_iter().enumerate() {
        let error = match open(&api, &access, &headers, &scope, requested).await {
            Ok(feed) => {
                multiplexer.add(index, feed);
                count += 1;
                continue;
            }
            Err(error) => error,
        };

        // Another server may do better, so a failure of this one fails the whole request.
        let (status, body) = error.body();
        if status.is_server_error() {
            return Err(error);
        }
        multiplexer.refuse(index, &build!(FeedRefusal { status: status.as_u16(), error: body }));
    }

    let events = stream::unfold(multiplexer, Multiplexer::next).fuse().map(Ok::<_, Infallible>);
    Ok((changes::STREAM_HEADERS, Extension(FeedCount(count)), Body::from_stream(events)).into_response())
}

fn parse(json: &[u8]) -> Result<FeedsRequest, RequestError> {
    let request: FeedsRequest =
        serde_json::from_slice(json).map_err(|error| RequestError::InvalidFields(error.to_string()))?;
    if !(1..=FEEDS_MAX).contains(&request.feeds.len()) {
        return Err(RequestError::InvalidFields(format!("a connection has 1 to {FEEDS_MAX} feeds")));
    }
    if request.feeds.iter().map(|feed| feed.stored.len()).sum::<usize>() > STORED_MAX {
        return Err(RequestError::InvalidFields(format!("a request lists at most {STORED_MAX} stored documents")));
    }
    Ok(request)
}

async fn open(
    api: &Shared,
    access: &Access,
    headers: &HeaderMap,
    scope: &Scope,
    RequestedFeed { query, resume_only, stored, .. }: RequestedFeed,
) -> Result<Feed, ApiError> {
    if !stored.is_empty() && (query.collection.is_none() || query.since.is_some() || query.limit.is_some()) {
        let why = "`stored` needs `collection`, and excludes `since` and `limit`";
        return Err(RequestError::InvalidFields(why.to_owned()).into());
    }

    let since = changes::since(query.since.as_deref(), None)?;
    let mut feed = changes::open(api, access.clone(), headers, query, since).await?;
    if resume_only && feed.begins_with_all() {
        return Err(ApiError::CannotResume);
    }
    if !stored.is_empty() {
        feed.omit_stored(scope, &stored);
    }
    Ok(feed)
}
