//! Logging in, creating the first account, and sessions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::SecretText;

/// The body of `POST /api/auth`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "struct Login")]
#[schemars(rename = "Login")]
#[non_exhaustive]
pub struct PasswordLogin {
    /// Email address or username.
    pub email: String,
    /// The user's password.
    pub password: SecretText,
    /// If the user has a second factor: the code of the authenticator app, or a recovery code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<SecretText>,
}

/// The body of `POST /api/auth/setup`, which creates the first administrator.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "struct SetUp")]
#[schemars(rename = "SetUp")]
#[non_exhaustive]
pub struct SetupRequest {
    /// The code from the setup link.
    pub code: SecretText,
    /// The administrator's name.
    pub username: String,
    /// The administrator's email address.
    #[serde(default)]
    pub email: String,
    /// At least 8 characters.
    pub password: SecretText,
}

/// The body of `POST /api/auth/signup`, with which a visitor creates an account.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignUpRequest {
    /// The name to log in with.
    pub username: String,
    /// The email address, which the server does not verify.
    #[serde(default)]
    pub email: String,
    /// At least 8 characters.
    pub password: SecretText,
    /// The code of an invitation. Without one, the server needs a `signup_role`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invitation: Option<SecretText>,
}

/// The response of `POST /api/auth`, and of the other requests that start a session.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct LoggedIn {
    /// Always true.
    pub status: bool,
    /// Bearer token. Also set as a cookie.
    pub token: SecretText,
    /// The id of the user who logged in.
    pub user_id: String,
}

/// One element of the response of `GET /api/sessions`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct SessionInfo {
    /// Identifies the session. Not a credential.
    pub session_id: String,
    /// The address that the login came from.
    pub ip: String,
    /// The `User-Agent` header of the login.
    pub user_agent: String,
    /// Whether this request uses the session.
    pub current: bool,
    /// The time of the login.
    pub created_at: String,
    /// When the session ends.
    pub expires_at: String,
}

/// The body of `POST /api/auth/delete`, which deletes the caller's account.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct AccountDeletion {
    /// A user of single sign-on omits it, and must have logged in within five minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<SecretText>,
    /// The code of the second factor, if the user has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<SecretText>,
}
