//! Keeps knot's tokens from the application, which could act with them. Any other `Authorization` is meant for it.

use axum::http::{HeaderMap, HeaderValue, header};
use data_encoding::BASE64;
use knot_domain::accounts::{Secret, SessionKey};

use crate::api::error::ApiError;
use crate::api::guard::is_admin_token;
use crate::api::state::Shared;

/// Removes `Authorization` if it holds a token of knot, under any scheme.
pub(super) async fn remove_those_of_knot(api: &Shared, headers: &mut HeaderMap) -> Result<(), ApiError> {
    // HTTP allows one value. This drops any others, so that none passes unchecked.
    let Some(value) = headers.remove(header::AUTHORIZATION) else { return Ok(()) };
    for secret in secrets_in(&value) {
        if is_of_knot(api, &secret).await? {
            return Ok(());
        }
    }

    headers.insert(header::AUTHORIZATION, value);
    Ok(())
}

/// What follows the scheme. For `Basic`, also the name and the password, which is where git and curl put a token.
fn secrets_in(value: &HeaderValue) -> Vec<Secret> {
    let value = String::from_utf8_lossy(value.as_bytes());
    let Some(credential) = value.split_whitespace().next_back() else { return Vec::new() };
    let mut secrets = vec![Secret::new(credential)];

    let is_basic = value.split_whitespace().next().is_some_and(|scheme| scheme.eq_ignore_ascii_case("basic"));
    if is_basic && let Ok(pair) = BASE64.decode(credential.as_bytes()) {
        secrets.extend(String::from_utf8_lossy(&pair).splitn(2, ':').map(Secret::new));
    }
    secrets
}

/// Whether this is a session or token, valid or not. One that is refused now can be valid later, as when its user is
/// unblocked, or on another server.
async fn is_of_knot(api: &Shared, secret: &Secret) -> Result<bool, ApiError> {
    let is_session =
        SessionKey::parse(secret.reveal()).is_some_and(|key| api.accounts.directory().user(&key.user).is_some());
    Ok(is_session
        || is_admin_token(api, secret.reveal())
        || api.accounts.has_issued(secret).await?
        || api.spaces.web_ports().is_foreign_admin_token(secret).await?)
}
