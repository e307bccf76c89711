//! Keeps a browser's causal token in a cookie.
//!
//! The token names the browser's writes, and a server waits for them before it renders a page. So users see their own
//! changes on every server.
//!
//! Those writes may never arrive, and a user cannot drop the token as a program can. So the server ignores an invalid
//! cookie, and the error page that follows a timeout removes the cookie.

use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use knot_node::handle::{CausalContext, CausalError};
use knot_routes::api::causal::{HEADER, add_token, await_header, await_tokens};
use knot_routes::api::error::ApiError;
use knot_routes::api::guard::cookie;
use knot_routes::api::state::Api;

const COOKIE: &str = "knot-causal";
/// The lifetime of the cookie, counted from the latest write.
const COOKIE_SECONDS: u32 = 3_600;

/// Waits for the writes of the request's token. The header takes precedence over the cookie.
pub(crate) async fn wait(api: &Api, context: &CausalContext, headers: &HeaderMap) -> Result<(), ApiError> {
    let token = match cookie(headers, COOKIE) {
        Some(token) if !headers.contains_key(HEADER) => token,
        Some(_) | None => return await_header(api, context, headers).await,
    };

    match await_tokens(api, context, vec![token.to_owned()]).await {
        Ok(()) | Err(CausalError::Invalid(_)) => Ok(()),
        Err(CausalError::Behind) if is_shown_to_user(headers) => Err(ApiError::PageBehind),
        Err(error) => Err(error.into()),
    }
}

/// Sets the header and the cookie. A token that covers nothing is not worth a cookie.
pub(crate) async fn remember(api: &Api, context: &CausalContext, is_https: bool, response: &mut Response) {
    if let Some(token) = add_token(api, context, response).await
        && !token.is_empty
    {
        set_cookie(response, &token.text, COOKIE_SECONDS, is_https);
    }
}

/// Removes the cookie.
pub(crate) fn forget(is_https: bool, response: &mut Response) {
    set_cookie(response, "", 0, is_https);
}

/// Whether the browser uses TLS, which a proxy may terminate. Browsers send `Origin` with every form.
pub(crate) fn is_https(headers: &HeaderMap) -> bool {
    headers.get(header::ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https://"))
}

/// False for live updates, whose errors the user does not see.
fn is_shown_to_user(headers: &HeaderMap) -> bool {
    let is_stream = headers.get(header::ACCEPT).is_some_and(|kinds| kinds.as_bytes().starts_with(b"text/event-stream"));
    !is_stream && !headers.contains_key("hx-request")
}

fn set_cookie(response: &mut Response, value: &str, seconds: u32, is_https: bool) {
    let secure = if is_https { "; Secure" } else { "" };
    let text = format!("{COOKIE}={value}; Path=/; HttpOnly; SameSite=Lax; Max-Age={seconds}{secure}");
    if let Ok(cookie) = HeaderValue::from_str(&text) {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
}
