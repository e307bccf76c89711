//! Single sign-on, and the other ways to log in without a password.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::SecretText;
use crate::auth::PasswordLogin;

/// The response of `GET /api/auth/methods`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct LoginMethods {
    /// Whether the server takes passwords.
    pub passwords: bool,
    /// The name of the identity provider, or null without one.
    pub sso: Option<String>,
}

/// The body of `POST /api/auth/sso`, which begins a login at the identity provider.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignOnRequest {
    /// Where the browser takes the code: a URL in the server's `applications`, or `http://127.0.0.1:PORT/`.
    pub return_to: String,
    /// The password of an existing account. The login then links that account, which loses its password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<PasswordLogin>,
}

/// The body of `PUT /api/users/{user_id}/sso`, with which a manager links an account.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignOnLink {
    /// The claim `sub` that the provider sends for this user.
    pub subject: String,
}

/// The response of `POST /api/auth/sso`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct SignOnBegun {
    /// Send the browser here. It returns with `state`, and with `code` or `error`.
    pub url: String,
    /// Ignore a return with another state.
    pub state: String,
    /// Keep it to finish the login.
    pub secret: SecretText,
}

/// The body of `POST /api/auth/sso/finish`. Any server takes it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SignOnFinish {
    /// From the beginning of this login.
    pub secret: SecretText,
    /// What the browser has returned with. It works once.
    pub code: SecretText,
}

/// The response of `POST /api/leaf/login`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct LoginLink {
    /// A page of the leaf that logs its user in, once and within five minutes.
    pub path: SecretText,
}
