//! The audit log.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The response of `GET /api/audit-logs`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "AuditLogs")]
#[non_exhaustive]
pub struct AuditPage {
    /// Entries in this page.
    pub count: usize,
    /// The entries, newest first.
    pub items: Vec<AuditLogEntry>,
    /// The `after` value for the next page, or null.
    pub next: Option<String>,
}

/// One recorded action.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Entry2")]
#[non_exhaustive]
pub struct AuditLogEntry {
    /// The entry's id.
    pub audit_log_id: String,
    /// The zone of the server that recorded it.
    pub zone: String,
    /// The name of the user or program that acted.
    pub actor: String,
    /// `user`, `machine` or `system`.
    pub actor_type: String,
    /// The kind of action, such as `user.create`.
    pub event: String,
    /// The time of the action.
    pub when: String,
    /// Human-readable summary.
    pub details: String,
    /// Further facts, which depend on the event.
    pub properties: Map<String, Value>,
}

/// The query of the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[non_exhaustive]
pub struct AuditQuery {
    /// Substring of the details, actor or event.
    pub q: Option<String>,
    /// The actor's name.
    pub actor: Option<String>,
    /// Event name or prefix, such as `user.`.
    pub event: Option<String>,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// Default 100, maximum 1000.
    #[schemars(range(min = 1, max = 1_000))]
    pub max_items: Option<usize>,
}
