//! Shares, by which a user gives documents to another user or to a group. `docs/develop/sharing.md` describes them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::grants::GrantAccess;

/// The body of `POST /api/shares`. It has either `user` or `group`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ShareRequest {
    /// The name or id of the user who receives the share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The name or id of the group whose members receive it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The name of one collection.
    pub collection: String,
    /// The start of the keys, in which `{user_id}` stands for your id. Empty for all keys.
    pub prefix: String,
    /// `read`, or `write`, which includes reading.
    pub access: GrantAccess,
}

/// The response of `POST /api/shares`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct ShareCreated {
    /// Always true.
    pub status: bool,
    /// The share's id. A repeated request gets the same one.
    pub share_id: String,
}

/// The query of `GET /api/shares`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SharesQuery {
    /// Lists the shares of another user. Requires Manage Users.
    pub user_id: Option<String>,
}

/// The response of `GET /api/shares`. Both lists begin with the oldest share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct ShareList {
    /// What the user has shared.
    pub given: Vec<ShareInfo>,
    /// What others have shared with the user, or with one of the user's groups.
    pub received: Vec<ShareInfo>,
}

/// A share that has not been revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct ShareInfo {
    /// The share's id.
    pub share_id: String,
    /// The user who has created it.
    pub giver: ShareParty,
    /// The user who receives it. Null if a group does.
    pub user: Option<ShareParty>,
    /// The group that receives it. Null if a user does.
    pub group: Option<ShareParty>,
    /// The name of the collection.
    pub collection: String,
    /// The start of the keys. Empty for all keys.
    pub prefix: String,
    /// `read`, or `write`, which includes reading.
    pub access: GrantAccess,
    /// False while the giver is inactive, or has no grant that allows this share.
    pub in_effect: bool,
    /// When the share was created.
    pub created_at: String,
}

/// A user or group in a share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct ShareParty {
    /// The id of the user or group.
    pub id: String,
    /// Its present name.
    pub name: String,
}
