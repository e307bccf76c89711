//! The `Knot-Causal` header: waits for a request's tokens, and adds a token to the response to a write.
//!
//! The wait precedes authentication, because the session or API token may be among the awaited writes.
//!
//! A *token* here is a causal token, which names writes that the client has seen. The `CausalContext` of a request
//! collects the writes that the token of its response must cover.

use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};
use futures_util::TryStreamExt;
use knot_engine::Wall;
use knot_node::handle::{CausalContext, CausalError, IssuedToken};
use tokio::time::timeout;

use super::error::{ApiError, RequestError};
use super::state::Api;

pub const HEADER: HeaderName = HeaderName::from_static("knot-causal");
/// Names this run of the server. A client that sees another value knows that the server may have lost writes.
pub(super) const RUN_HEADER: HeaderName = HeaderName::from_static("knot-run");
/// How many tokens one request may carry. A client with parallel requests has several.
const TOKENS_MAX: usize = 8;
/// The account indexes are normally a few milliseconds behind, but load for longer after a start.
const INDEX_WAIT_MAX: Duration = Duration::from_secs(5);

/// Waits for the tokens in the request's header. Returns at once if it has none.
pub async fn await_header(api: &Api, context: &CausalContext, headers: &HeaderMap) -> Result<(), ApiError> {
    let lists = headers.get_all(HEADER).iter().flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    let tokens = lists.map(<[u8]>::trim_ascii).filter(|token| !token.is_empty()).take(TOKENS_MAX + 1);
    let tokens: Vec<String> = tokens.map(|token| String::from_utf8_lossy(token).into_owned()).collect();
    if tokens.len() > TOKENS_MAX {
        return Err(RequestError::BadHeader { name: "Knot-Causal", why: "send at most 8 tokens" }.into());
    }

    if !tokens.is_empty() {
        Box::pin(await_tokens(api, context, tokens)).await?;
    }
    Ok(())
}

/// Waits until this server holds the writes that the tokens cover, and has indexed any records among them.
pub async fn await_tokens(api: &Api, context: &CausalContext, tokens: Vec<String>) -> Result<(), CausalError> {
    api.handle.await_tokens(context, tokens).await?;
    if context.has_system_documents() {
        timeout(INDEX_WAIT_MAX, api.accounts.caught_up()).await.map_err(|_| CausalError::Behind)??;
    }
    Ok(())
}

/// Withholds what a read has found if this server no longer holds the writes of the request's tokens.
///
/// A streamed body reads further documents for each chunk, so each chunk needs a check of its own. The status has been
/// sent by then, and a failed check can only truncate the response.
pub(super) async fn confirm_read(api: &Api, context: CausalContext, response: Response) -> Response {
    if let Err(error) = api.handle.confirm_tokens(&context).await {
        return ApiError::from(error).into_response();
    }
    if response.body().size_hint().exact().is_some() {
        return response;
    }

    let handle = api.handle.clone();
    let confirm = move |chunk| {
        let handle = handle.clone();
        let context = context.clone();
        async move { handle.confirm_tokens(&context).await.map(|()| chunk).map_err(axum::Error::new) }
    };
    response.map(|body| Body::from_stream(body.into_data_stream().and_then(confirm)))
}

/// An opaque value for [`RUN_HEADER`]. It differs between servers and between starts, and reveals neither.
pub(super) fn run_id(secret: &blake3::Hash, server: &str, started: Wall) -> HeaderValue {
    let id = blake3::keyed_hash(secret.as_bytes(), format!("run {} {server}", started.0).as_bytes());
    HeaderValue::from_str(&id.to_hex()[..16]).expect("hex digits are valid in a header")
}

pub(super) fn add_run_id(api: &Api, response: &mut Response) {
    response.headers_mut().insert(RUN_HEADER, api.run_id.clone());
}

/// Gives the response a token for the writes of `context`, unless the server has stopped.
pub async fn add_token(api: &Api, context: &CausalContext, response: &mut Response) -> Option<IssuedToken> {
    let token = api.handle.issue_token(context).await.ok()?;
    response.headers_mut().insert(HEADER, HeaderValue::from_str(&token.text).ok()?);
    Some(token)
}
