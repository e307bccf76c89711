//! The route of the [change feed](knot_domain::documents::feed).

use std::convert::Infallible;
use std::fmt;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use knot_api::changes::ChangesQuery;
use knot_domain::accounts::Access;
use knot_domain::documents::error::DocumentError;
use knot_domain::documents::feed::{self, Feed, FeedRequest, Since, Subscriber, may_follow};
use knot_domain::documents::search::Outline;
use knot_engine::documents::Scope;

use super::error::{ApiError, RequestError};
use super::state::{Api, Shared};
use super::{guard, query};

pub(super) const PATH: &str = "/api/changes";
/// Holds the first of the warnings that a list has in its body.
pub(super) const WARNING_HEADER: HeaderName = HeaderName::from_static("knot-warning");
pub(super) const STREAM_HEADERS: [(HeaderName, &str); 3] = [
    (header::CONTENT_TYPE, "text/event-stream"),
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("x-accel-buffering"), "no"),
];

/// The credentials of the request that has opened a feed.
struct Credentials {
    api: Shared,
    headers: HeaderMap,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Subscriber for Credentials {
    fn now(&self) -> i64 {
        self.api.accounts.now()
    }

    fn reauthorize(&self) -> BoxFuture<'_, Option<(Access, Option<i64>)>> {
        Box::pin(async {
            let access = guard::authenticate(&self.api, &Method::GET, &self.headers).await.ok()??;
            let expires_at = self.api.accounts.right_expires_at(access.caller()).await.ok()?;
            Some((access, expires_at))
        })
    }
}

pub(super) async fn changes(
    State(api): State<Shared>,
    Extension(access): Extension<Access>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (mut query, [conditions]): (ChangesQuery, _) = query::parse_repeating(&uri, ["where"])?;
    let warning = Outline::of(&conditions, query.order.as_deref()).warnings.into_iter().next();
    let warning = warning.map(|text| [(WARNING_HEADER, printable_ascii(&text))]);

    query.conditions = conditions;
    let since = since(query.since.as_deref(), headers.get("last-event-id"))?;
    let feed = open(&api, access, &headers, query, since).await?;
    let events = stream::unfold(feed, Feed::next).fuse().map(Ok::<_, Infallible>);
    Ok((STREAM_HEADERS, warning, Body::from_stream(events)).into_response())
}

/// Opens a feed for the caller with these request headers.
pub(super) async fn open(
    api: &Shared,
    access: Access,
    headers: &HeaderMap,
    query: ChangesQuery,
    since: Since,
) -> Result<Feed, ApiError> {
    let request = FeedRequest {
        since,
        query: query.clone(),
        conditions: query.conditions.clone(),
        subscriber: Box::new(Credentials { api: api.clone(), headers: headers.clone() }),
        heartbeat: api.limits.heartbeat,
        stopping: api.stopping.clone(),
    };
    match feed::open(api.documents.holdings(), (&api.indexes, &api.feeds), access, request).await {
        Err(refusal @ (DocumentError::Forbidden | DocumentError::NotGranted)) => {
            Err(confirm_refusal(api, headers, refusal.into(), |access| may_follow(access, &query)).await)
        }
        feed => Ok(feed?),
    }
}

/// Replaces control characters and those outside ASCII with `?`, so that the text fits into a header.
fn printable_ascii(text: &str) -> String {
    text.replace(|c: char| !c.is_ascii() || c.is_control(), "?")
}

/// Chooses the error for a refused reader of the feed.
///
/// A reader stops retrying after a 401 or 403. So the server first makes sure that it knows the current tokens and
/// rights, and otherwise responds with 503. `admits` repeats the check that has failed.
pub(super) async fn confirm_refusal(
    api: &Api,
    headers: &HeaderMap,
    refusal: ApiError,
    admits: impl FnOnce(&Access) -> bool,
) -> ApiError {
    const UNSURE: &str = "the server would refuse this token, but has not caught up with its cluster yet";
    if !headers.contains_key(header::AUTHORIZATION) {
        return refusal;
    }

    let current = async {
        let serving_from = api.handle.completeness(Scope::Global).await?.serving_from();
        api.accounts.caught_up_to(serving_from.ok_or(ApiError::NotReady(UNSURE))?).await?;
        guard::authenticate(api, &Method::GET, headers).await
    };
    let is_admitted_now = current.await.map(|access| access.as_ref().is_some_and(admits));
    match is_admitted_now {
        Ok(false) => refusal,
        Ok(true) => ApiError::NotReady(UNSURE),
        Err(error) => error,
    }
}

/// The one collection that a request for the feed names. A token for that collection may follow it.
pub(super) fn collection_of(uri: &Uri) -> Option<String> {
    if uri.path() != PATH {
        return None;
    }
    let (query, _) = query::parse_repeating::<ChangesQuery, 1>(uri, ["where"]).ok()?;
    query.collection
}

/// Where the feed starts. `Last-Event-ID` overrides `?since=`, because a reconnecting browser repeats its original
/// query.
pub(super) fn since(query: Option<&str>, header: Option<&HeaderValue>) -> Result<Since, ApiError> {
    const FORM: &str = "an event id of this feed, 0 for everything, or now for only later changes";
    if let Some(value) = header.filter(|value| !value.is_empty()) {
        let bad = RequestError::BadHeader { name: "Last-Event-ID", why: FORM };
        return value.to_str().ok().and_then(Since::parse).ok_or(bad.into());
    }
    let text = query.unwrap_or_default();
    Since::parse(text).ok_or_else(|| RequestError::BadQuery(format!("since is {FORM}")).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: &str = "00112233445566778899aabbccddeeff";

    fn event(sequence: u64) -> Since {
        let event = Since::parse(&format!("{RUN}-{sequence}")).unwrap();
        assert!(matches!(event, Since::After(id) if id.to_string() == format!("{RUN}-{sequence}")));
        event
    }

    #[test]
    fn the_header_is_later_than_the_query() {
        let header = HeaderValue::from_str(&format!("{RUN}-9")).unwrap();
        assert_eq!(since(None, None), Ok(Since::Start));
        assert_eq!(since(Some("0"), None), Ok(Since::Start));
        assert_eq!(since(Some(&format!("{RUN}-7")), None), Ok(event(7)));
        assert_eq!(since(Some(&format!("{RUN}-7")), Some(&header)), Ok(event(9)));
        assert_eq!(since(Some("0"), Some(&HeaderValue::from_static(""))), Ok(Since::Start));
    }

    #[test]
    fn malformed_ids_are_refused() {
        for text in ["7", "x-1", &format!("{RUN}-"), &format!("{RUN}--1"), &format!("{RUN}-99999999999999999999"), RUN]
        {
            assert!(since(Some(text), None).is_err(), "{text}");
            assert!(since(None, Some(&HeaderValue::from_str(text).unwrap())).is_err(), "{text}");
        }
    }
}
