//! Users.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::SecretText;
use crate::grants::GrantInfo;

/// The response of `GET /api/users`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "UserList")]
#[non_exhaustive]
pub struct UserList<U = UserInfo> {
    /// Total matches.
    pub count: usize,
    /// The requested part of the matches, sorted by name.
    pub users: Vec<U>,
}

/// A user: the response of `GET /api/users/{user_id}`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct UserInfo {
    /// The user's id.
    pub user_id: String,
    /// Effective username. Differs from the requested name after a collision.
    pub username: String,
    /// The email address, or empty.
    pub email: String,
    /// Whether the user may log in.
    pub active: bool,
    /// Role ids.
    pub roles: BTreeSet<String>,
    /// Group ids.
    pub groups: BTreeSet<String>,
    /// The user's quota of spaces. Zero for no limit.
    pub max_spaces: u32,
    /// The user's quota of compute units.
    pub compute_units: u32,
    /// The user's quota of storage units.
    pub storage_units: u32,
    /// Default zone for new spaces.
    pub zone: String,
    /// IANA name, such as `Europe/Rome`, or empty.
    pub timezone: String,
    /// The user's preferred shell.
    pub preferred_shell: String,
    /// The user's SSH public key.
    pub ssh_public_key: String,
    /// The user's name on GitHub.
    pub github_username: String,
    /// Whether this is the caller.
    pub current: bool,
    /// When the user was created.
    pub created_at: String,
    /// When the user was last changed.
    pub updated_at: String,
    /// Whether the user logs in through single sign-on, and so has no password.
    pub sso: bool,
    /// What the identity provider has called the user at their last login. Omitted if that is unknown.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub sso_name: String,
    /// The identity provider's permanent id for the user. Omitted for a user with a password.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub sso_subject: String,
}

/// The body of `POST /api/users`, which requires `username` and `password`, and of `PUT /api/users/{user_id}`, which
/// leaves omitted fields unchanged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct UserRequest {
    /// The name to log in with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    /// The email address, which also works as a login name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// At least 8 characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<SecretText>,
    /// Whether the user may log in. A new user may by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active: Option<bool>,
    /// Role ids. They replace the current roles.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub roles: Option<BTreeSet<String>>,
    /// Group ids. They replace the current groups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub groups: Option<BTreeSet<String>>,
    /// The user's quota of spaces. Zero for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_spaces: Option<u32>,
    /// The user's quota of compute units.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compute_units: Option<u32>,
    /// The user's quota of storage units.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_units: Option<u32>,
    /// Default zone for new spaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// IANA name, such as `Europe/Rome`, or empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
    /// The user's preferred shell.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preferred_shell: Option<String>,
    /// The user's SSH public key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ssh_public_key: Option<String>,
    /// The user's name on GitHub.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub github_username: Option<String>,
    /// Required to change your own password, username, email, SSH key or GitHub name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current_password: Option<SecretText>,
    /// Role ids to add. Unlike `roles`, this cannot undo a concurrent removal of another role.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub add_roles: BTreeSet<String>,
    /// Role ids to remove.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub remove_roles: BTreeSet<String>,
    /// Group ids to add.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub add_groups: BTreeSet<String>,
    /// Group ids to remove.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub remove_groups: BTreeSet<String>,
}

/// The response of `POST /api/users`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct UserCreated {
    /// Always true.
    pub status: bool,
    /// The id of the new user.
    pub user_id: String,
}

/// The response of `GET /api/users/whoami`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "WhoAmI")]
#[non_exhaustive]
pub struct WhoAmI<U = UserInfo> {
    /// The caller. Null for the admin token.
    pub user: Option<U>,
    /// Ids from `/api/permissions`.
    pub permissions: Vec<u16>,
    /// The grants of the user's roles.
    pub grants: Vec<GrantInfo>,
}

/// The response of `GET /api/users/{user_id}/permissions`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct UserPermissions {
    /// Ids from `/api/permissions`.
    pub permissions: Vec<u16>,
    /// The grants of the user's roles.
    pub grants: Vec<GrantInfo>,
}

/// The query of `GET /api/users`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct UsersQuery {
    /// Substring of the username or email.
    pub q: Option<String>,
    /// Maximum results. Unlimited by default.
    pub limit: Option<usize>,
    /// Results to skip.
    pub offset: Option<usize>,
}
