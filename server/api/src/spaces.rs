//! Spaces: containers that users create from templates.
//!
//! A space is *resident* if only the servers of its zone store its record.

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
    /// When its server or the runtime there became unreachable, in Unix milliseconds.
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
    /// Why the space has this state: why it has failed, has stopped without a request, cannot be stopped or deleted,
    /// or is unreachable although its server responds.
    pub reason: Option<String>,
    /// The published ports, while the space runs.
    pub ports: Vec<SpacePort>,
    /// The latest failure. It remains after later starts.
    pub last_failure: Option<SpaceFailure>,
    /// When its server will stop the running space.
    pub auto_stop: Option<SpaceAutoStop>,
    /// The template's `http` and `https` ports, and then those that the owner has opened.
    pub web_ports: Vec<SpaceWebPort>,
}

/// A web application in a space, which any server serves under an address of its own.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct SpaceWebPort {
    /// The label from the template. May be empty.
    pub name: String,
    /// The port inside the container.
    pub port: u16,
    /// Null if this server has no `wildcard_domain`.
    pub url: Option<String>,
    /// private, shared, users or public.
    pub audience: WebAudience,
    /// Whether the owner has opened the port. The template names all others.
    pub is_own: bool,
}

open_enum! {
    /// Who may open a web port. Each includes the ones before it.
    pub enum WebAudience {
        /// The users who may enter the space.
        Private = "private",
        /// The users with whom the space is shared.
        Shared = "shared",
        /// All users who may use spaces.
        Users = "users",
        /// No login is needed.
        Public = "public",
    }
}

/// The body of `PUT /api/spaces/{space_id}/web-ports`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct WebPortRequest {
    /// The port inside the container. If the template does not name it, the request opens it.
    pub port: u16,
    /// private, shared, users or public. A transfer resets it to private. Only the template's ports can be shared.
    pub audience: WebAudience,
    /// Whether the application speaks HTTPS. Only for a port that the template does not name; false for a new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub https: Option<bool>,
}

/// The query of `DELETE /api/spaces/{space_id}/web-ports`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct WebPortQuery {
    /// A port that the owner has opened.
    pub port: u16,
}

/// The body of `POST /api/spaces/{space_id}/postpone`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PostponeRequest {
    /// How much later the space stops; 60 by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub minutes: Option<u32>,
}

/// The response of `POST /api/spaces/{space_id}/postpone`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct Postponed {
    /// Unix milliseconds; at most 24 hours from now.
    pub until: i64,
}

/// A port of a space's container that is reachable on its server, without a login.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct SpacePort {
    /// The label from the template's named ports. May be empty.
    pub name: String,
    /// Such as `knot1.example:32768`. A loopback address means that of the space's server.
    pub address: String,
    /// Set if the template's named ports call the service `http` or `https`.
    pub url: Option<String>,
    /// The port inside the container.
    pub container_port: u16,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// Whether the port is open beyond the server's loopback.
    pub is_public: bool,
}

/// A start that failed, or a container that ended with an error.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct SpaceFailure {
    /// The start that failed.
    pub generation: u64,
    /// Unix milliseconds.
    pub at: i64,
    /// What went wrong.
    pub reason: String,
    /// The end of the container's log: up to 20 lines and 4 KiB. Empty unless you own or manage the space.
    pub last_lines: Vec<String>,
}

/// A stop that the limits of a space's template require.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
#[non_exhaustive]
pub struct SpaceAutoStop {
    /// Unix milliseconds.
    pub at: i64,
    /// max_uptime, schedule or idle.
    pub cause: AutoStopCause,
}

open_enum! {
    /// The limit that stops a space.
    pub enum AutoStopCause {
        /// The template's maximum uptime.
        MaxUptime = "max_uptime",
        /// The end of a period in the template's schedule.
        Schedule = "schedule",
        /// The template's idle timeout.
        Idle = "idle",
    }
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
        /// Its server, or the container runtime there, does not respond, so the state is unknown.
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
