//! Errors of writes with a base. None of these writes has had an effect.

use axum::http::StatusCode;
use knot_api::error::BaseRefusal;
use knot_domain::documents::based::BaseError;

use super::{ErrorParts, parts};

pub(super) fn describe(error: BaseError) -> ErrorParts {
    let (status, hint) = match error {
        BaseError::Behind => {
            (StatusCode::SERVICE_UNAVAILABLE, "nothing was changed; retry, or use the server that gave you the version")
        }
        BaseError::Gone => (
            StatusCode::CONFLICT,
            "nothing was changed; the history no longer reaches that version, so read the document and edit it again",
        ),
        BaseError::Edited => (
            StatusCode::CONFLICT,
            "an edit wins against a delete; read the document, and delete it if you still want to",
        ),
    };
    parts(status, error.to_string(), hint)
}

/// The `base` field of the response.
pub(super) const fn refusal(error: BaseError) -> BaseRefusal {
    match error {
        BaseError::Behind => BaseRefusal::Behind,
        BaseError::Gone => BaseRefusal::Gone,
        BaseError::Edited => BaseRefusal::Edited,
    }
}
