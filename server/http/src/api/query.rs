//! Query parameters. Unknown names are rejected.

use axum::extract::Query;
use axum::http::Uri;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::error::{ApiError, RequestError};
use super::limits::LIMIT_MAX;

/// No parameters.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NoQuery {}

/// Entry pagination.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EntriesQuery {
    /// The `next` of the previous page.
    #[serde(default)]
    #[schemars(range(max = u64::MAX))]
    pub(super) after: u64,
}

/// Member filter.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct MembersQuery {
    #[schemars(extend("enum" = ["alive", "suspect", "failed", "left", "evicted"]))]
    pub(super) status: Option<String>,
}

/// Optional server filter.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TimelineQuery {
    pub(super) name: Option<String>,
    pub(super) id: Option<String>,
}

/// User filter.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct UsersQuery {
    /// Substring of the username or email.
    pub(super) q: Option<String>,
    /// Maximum results. Unlimited by default.
    pub(super) limit: Option<usize>,
    /// Results to skip.
    pub(super) offset: Option<usize>,
}

/// Space filter.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SpacesQuery {
    /// Filter by owner id.
    pub(super) user_id: Option<String>,
    /// Filter by template id.
    pub(super) template_id: Option<String>,
    /// Filter by zone.
    pub(super) zone: Option<String>,
}

/// The share to remove.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct UnshareQuery {
    /// User id or name. Defaults to all users.
    pub(super) user_id: Option<String>,
}

/// Export options.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ExportQuery {
    /// `toml` (default) or `yaml`.
    #[schemars(extend("enum" = ["toml", "yaml"]))]
    pub(super) format: Option<String>,
}

/// Audit log filter.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct AuditQuery {
    /// Substring of the details, actor or event.
    pub(super) q: Option<String>,
    pub(super) actor: Option<String>,
    /// Event name or prefix, such as `user.`.
    pub(super) event: Option<String>,
    /// The `next` of the previous page.
    pub(super) after: Option<String>,
    /// Default 100, maximum 1000.
    #[schemars(range(min = 1, max = LIMIT_MAX))]
    pub(super) max_items: Option<usize>,
}

pub(super) fn parse<T: DeserializeOwned + Default>(uri: &Uri) -> Result<T, ApiError> {
    if uri.query().is_none() {
        return Ok(T::default());
    }
    Query::try_from_uri(uri).map(|Query(query)| query).map_err(|error| {
        let text = error.body_text();
        RequestError::BadQuery(text.trim_start_matches("Failed to deserialize query string: ").to_owned()).into()
    })
}
