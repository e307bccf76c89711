//! Errors of requests with causal tokens. None of these requests has had an effect.

use axum::http::StatusCode;
use knot_api::error::CausalRefusal;
use knot_node::handle::CausalError;

use super::{ErrorParts, parts};

pub(super) fn describe(error: CausalError) -> ErrorParts {
    let (status, hint) = if matches!(error, CausalError::Invalid(_)) {
        (
            StatusCode::BAD_REQUEST,
            "send the Knot-Causal header exactly as a server of this cluster returned it, or omit it",
        )
    } else {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            "nothing was changed; retry or use another server; if the writes were lost, as after a restore, omit the Knot-Causal header",
        )
    };
    parts(status, error.to_string(), hint)
}

/// The `causal` field of the response.
pub(super) fn refusal(error: CausalError) -> CausalRefusal {
    if matches!(error, CausalError::Invalid(_)) {
        CausalRefusal::Invalid
    } else if error == CausalError::Behind {
        CausalRefusal::Behind
    } else {
        CausalRefusal::Busy
    }
}

pub(super) fn page_behind() -> ErrorParts {
    parts(
        StatusCode::SERVICE_UNAVAILABLE,
        "this server has not received your latest changes yet",
        "reload to continue without waiting for them; pages may show older data until they arrive",
    )
}
