//! Groups of users. A group adds to the quotas of its members, and a template can be limited to groups.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `GET /api/groups`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct GroupList {
    /// The length of `groups`.
    pub count: usize,
    /// All groups, sorted by name.
    pub groups: Vec<GroupInfo>,
}

/// A group: the response of `GET /api/groups/{group_id}`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct GroupInfo {
    /// The group's id.
    pub group_id: String,
    /// The group's name.
    pub name: String,
    /// Additional spaces for each member.
    pub max_spaces: u32,
    /// Additional compute units for each member.
    pub compute_units: u32,
    /// Additional storage units for each member.
    pub storage_units: u32,
}

/// The body of `POST /api/groups`, which requires `name`, and of `PUT /api/groups/{group_id}`, which leaves omitted
/// fields unchanged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct GroupRequest {
    /// The group's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Additional spaces for each member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_spaces: Option<u32>,
    /// Additional compute units for each member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compute_units: Option<u32>,
    /// Additional storage units for each member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_units: Option<u32>,
}

/// The response of `POST /api/groups`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct GroupCreated {
    /// Always true.
    pub status: bool,
    /// The id of the new group.
    pub group_id: String,
}
