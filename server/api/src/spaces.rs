//! Spaces: containers that users create from templates.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::evolution::open_enum;

/// The response of `GET /api/spaces`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "SpaceList")]
#[non_exhaustive]
pub struct SpaceList<S = SpaceInfo> {
    /// The length of `spaces`.
    pub count: usize,
    /// The spaces whose records this server holds.
    pub spaces: Vec<S>,
    /// Spaces resident in other zones.
    pub elsewhere: Vec<RemoteSpace>,
}

/// A space: the response of `GET /api/spaces/{space_id}`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct SpaceInfo {
    /// The space's id.
    pub space_id: String,
    /// The space's name.
    pub name: String,
    /// What the space is for.
    pub description: String,
    /// A free text for its users.
    pub note: String,
    /// The owner's id.
    pub user_id: String,
    /// The owner's name.
    pub username: String,
    /// The id of its template.
    pub template_id: String,
    /// The name of its template.
    pub template_name: String,
    /// The zone that it runs in.
    pub zone: String,
    /// Whether only the servers of its zone store its record.
    pub resident: bool,
    /// The users that the owner shares it with.
    pub shares: Vec<SharedWith>,
    /// The values of the template's custom fields.
    pub custom_fields: Vec<FieldValue>,
    /// pending, starting, running, stopping, stopped, failed, unreachable or deleting.
    pub state: SpaceState,
    /// Failure reason.
    pub failure: Option<String>,
    /// Startup progress.
    pub progress: Option<String>,
    /// When its server became unreachable, in Unix milliseconds.
    pub unreachable_since: Option<i64>,
    /// Container start time, in Unix milliseconds.
    pub started_at: Option<i64>,
    /// The assigned server. Empty before the first start.
    pub node_id: String,
    /// The name of the assigned server.
    pub node_hostname: String,
    /// Number of starts.
    pub generation: u64,
    /// Whether the state is `running`.
    pub is_deployed: bool,
    /// Whether the state is `pending`, `starting` or `stopping`.
    pub is_pending: bool,
    /// Whether the state is `deleting`.
    pub is_deleting: bool,
    /// Unix milliseconds.
    pub created_at: i64,
}

open_enum! {
    /// The state of a space after its latest start or stop.
    pub enum SpaceState {
        /// Its server has not yet acted on the start.
        Pending = "pending",
        /// Its server is pulling the image or creating the container.
        Starting = "starting",
        /// The container runs.
        Running = "running",
        /// A stop was requested, and its server has not confirmed it.
        Stopping = "stopping",
        /// No container runs. The volumes are kept.
        Stopped = "stopped",
        /// The container could not start, or ended with an error.
        Failed = "failed",
        /// Its server does not respond, so the state is unknown.
        Unreachable = "unreachable",
        /// The space was deleted, and its server has not confirmed the removal.
        Deleting = "deleting",
    }
}

/// A user that a space is shared with.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "User")]
#[non_exhaustive]
pub struct SharedWith {
    /// The user's id.
    pub user_id: String,
    /// The user's name.
    pub username: String,
}

/// A space resident in another zone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Elsewhere")]
#[non_exhaustive]
pub struct RemoteSpace {
    /// The space's id.
    pub space_id: String,
    /// The owner's id.
    pub user_id: String,
    /// The owner's name.
    pub username: String,
    /// The zone that holds its record.
    pub zone: String,
    /// Servers in that zone.
    pub urls: Vec<String>,
}

/// The value of one of the template's custom fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Filled")]
#[non_exhaustive]
pub struct FieldValue {
    /// The field's name.
    pub name: String,
    /// The value.
    pub value: String,
}

/// The body of `POST /api/spaces`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "struct NewSpaceBody")]
#[schemars(rename = "NewSpaceBody")]
#[non_exhaustive]
pub struct NewSpaceRequest {
    /// Letters, digits and `-`.
    pub name: String,
    /// The id of the template.
    pub template_id: String,
    /// What the space is for.
    #[serde(default)]
    pub description: String,
    /// A free text for its users.
    #[serde(default)]
    pub note: String,
    /// Defaults to the owner's home zone, then this server's zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Keep the space's documents within its zone.
    #[serde(default)]
    pub resident: bool,
    /// The owner. Defaults to the caller.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_id: Option<String>,
    /// The values of the template's custom fields.
    #[serde(default)]
    pub custom_fields: Vec<FieldValue>,
}

/// The response of `POST /api/spaces`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct SpaceCreated {
    /// Always true.
    pub status: bool,
    /// The id of the new space.
    pub space_id: String,
}

/// The body of `PUT /api/spaces/{space_id}`. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "struct ChangeBody")]
#[schemars(rename = "ChangeBody")]
#[non_exhaustive]
pub struct SpaceUpdate {
    /// The new name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The new description.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// The new note.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The new values of the template's custom fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub custom_fields: Option<Vec<FieldValue>>,
}

/// The body of `POST /api/spaces/{space_id}/start`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "struct StartBody")]
#[schemars(rename = "StartBody")]
#[non_exhaustive]
pub struct StartSpaceRequest {
    /// Server id or name. Defaults to the server with the volumes, or initially the zone's least loaded server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The body of `POST /api/spaces/{space_id}/transfer` and `POST /api/spaces/{space_id}/share`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Who")]
#[non_exhaustive]
pub struct TargetUser {
    /// User id or name.
    pub user_id: String,
}

/// The query of `GET /api/spaces`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SpacesQuery {
    /// Filter by owner id.
    pub user_id: Option<String>,
    /// Filter by template id.
    pub template_id: Option<String>,
    /// Filter by zone.
    pub zone: Option<String>,
}

/// The query of the request that removes a space's share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct UnshareQuery {
    /// User id or name. Defaults to all users.
    pub user_id: Option<String>,
}
