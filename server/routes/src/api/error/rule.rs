//! Errors of schemas and quotas.

use axum::http::StatusCode;
use knot_api::error::ErrorBody;
use knot_domain::documents::rules::RuleError;

use super::{ErrorParts, parts};

pub(super) fn describe(error: &RuleError) -> ErrorParts {
    let (status, hint) = match error {
        RuleError::Schema(_) => (
            StatusCode::UNPROCESSABLE_ENTITY,
            "nothing was changed; the schema applies to the whole document after the write",
        ),
        RuleError::UnusableSchema(_) => {
            (StatusCode::SERVICE_UNAVAILABLE, "use a server of a later release, or replace the schema")
        }
        RuleError::Quota { .. } => (
            StatusCode::CONFLICT,
            "delete or shrink documents, or ask an administrator for more; shared documents count for their giver",
        ),
        RuleError::History { .. } => (
            StatusCode::CONFLICT,
            "delete documents and wait for their retention to end, or ask an administrator for more",
        ),
    };
    parts(status, error.to_string(), hint)
}

pub(super) fn add_details(error: &RuleError, body: &mut ErrorBody) {
    match error {
        RuleError::Schema(violation) => body.field = Some(violation.pointer.clone()),
        RuleError::Quota { unit, .. } => body.quota = Some((*unit).to_owned()),
        RuleError::History { .. } => body.quota = Some("history".to_owned()),
        RuleError::UnusableSchema(_) => {}
    }
}
