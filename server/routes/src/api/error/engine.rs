//! Errors of the engine's edits, reads and quarantine reviews.

use std::borrow::Cow;

use axum::http::StatusCode;
use knot_engine::documents::{EditRefused, JSON_DEPTH_MAX, JSON_NODES_MAX};
use knot_engine::{EditError, ReadError, ReviewError};

use super::{ErrorParts, misdirected, parts};

pub(super) fn describe_edit(error: &EditError) -> ErrorParts {
    match error {
        EditError::NotHeldHere => not_here(),
        EditError::Refused(refused) => edit_refused(refused),
        EditError::Precondition { .. } => precondition_failed(),
        EditError::NotFound => not_found(),
        EditError::Gone => gone(),
        EditError::DiskFull => parts(
            StatusCode::INSUFFICIENT_STORAGE,
            error.to_string(),
            "free disk space or use another server; reads still work, and writes resume automatically",
        ),
        EditError::Busy => parts(StatusCode::SERVICE_UNAVAILABLE, error.to_string(), "retry shortly"),
        EditError::StorageFailed => parts(
            StatusCode::SERVICE_UNAVAILABLE,
            error.to_string(),
            "the write may or may not have been stored; use another server and check this server's log",
        ),
        EditError::Unreadable => unreadable(),
        EditError::Left => parts(StatusCode::SERVICE_UNAVAILABLE, error.to_string(), "use another server"),
        _ => parts(StatusCode::INTERNAL_SERVER_ERROR, error.to_string(), "see the server log for details"),
    }
}

fn edit_refused(refused: &EditRefused) -> ErrorParts {
    let (status, hint) = match refused {
        EditRefused::NotAnObject("an array") => (
            StatusCode::BAD_REQUEST,
            "wrap the array in an object: {\"value\": [...]}; if it is a JSON Patch, send it as application/json-patch+json (knot doc patch --json-patch)".into(),
        ),
        EditRefused::NotAnObject(_) => {
            (StatusCode::BAD_REQUEST, Cow::from("wrap the value in an object: {\"value\": ...}"))
        }
        EditRefused::TooDeep => (StatusCode::BAD_REQUEST, format!("use at most {JSON_DEPTH_MAX} levels").into()),
        EditRefused::TooManyNodes => {
            (StatusCode::BAD_REQUEST, format!("use at most {JSON_NODES_MAX}, or split the document").into())
        }
        EditRefused::TooLarge => {
            (StatusCode::BAD_REQUEST, "split the edit or the document".into())
        }
        EditRefused::DocumentTooLarge => {
            (StatusCode::BAD_REQUEST, "the document is unchanged; split it, or remove fields first".into())
        }
        EditRefused::Patch(_) => (
            StatusCode::BAD_REQUEST,
            "a JSON Patch is an array of RFC 6902 operations; the document is unchanged".into(),
        ),
        EditRefused::PatchTest(_) => {
            (StatusCode::CONFLICT, "the document is unchanged; read it again before retrying".into())
        }
        EditRefused::Increment(_) => {
            (StatusCode::BAD_REQUEST, "the pointer (RFC 6901) must refer to a number or a new object field".into())
        }
        EditRefused::KeyReused => {
            (StatusCode::UNPROCESSABLE_ENTITY, "the document is unchanged; use a new key for each edit".into())
        }
        EditRefused::EditedSince => (
 StatusCode::CONFLICT,
 "read the document, delete it if you still want to, and dismiss the entry".into(),
 ),
        EditRefused::PartlyReplayed => (
            StatusCode::CONFLICT,
            "do not repeat it with a new key; `knot cluster unplaced list` on the first server shows what is missing".into(),
        ),
        EditRefused::Number(_) => {
            (StatusCode::BAD_REQUEST, "write it as a string, or keep it within 64 bits or a double".into())
        }
        _ => (StatusCode::BAD_REQUEST, "the document is unchanged".into()),
    };
    parts(status, refused.to_string(), hint)
}

pub(super) fn describe_read(error: &ReadError) -> ErrorParts {
    match error {
        ReadError::NotHeldHere => not_here(),
        ReadError::NotFound => not_found(),
        ReadError::Gone { .. } => gone(),
        ReadError::Busy => parts(StatusCode::SERVICE_UNAVAILABLE, error.to_string(), "retry shortly"),
        ReadError::Unreadable => unreadable(),
        ReadError::NoVersion => parts(
            StatusCode::NOT_FOUND,
            error.to_string(),
            "see the document's history for available versions; this version may be past its retention or not replicated yet",
        ),
        ReadError::NotApplied(_) => parts(
            StatusCode::CONFLICT,
            error.to_string(),
            "read an earlier version; see GET /api/cluster/quarantine (knot cluster quarantine show) for details",
        ),
        ReadError::VersionTooLong => {
            parts(StatusCode::UNPROCESSABLE_ENTITY, error.to_string(), "read an earlier version or the current version")
        }
        _ => parts(StatusCode::INTERNAL_SERVER_ERROR, error.to_string(), "see the server log for details"),
    }
}

pub(super) fn describe_review(error: &ReviewError) -> ErrorParts {
    const LISTED: &str = "see GET /api/cluster/quarantine (knot cluster quarantine list) for documents and changes";
    match error {
        ReviewError::NotHeldHere => not_here(),
        ReviewError::NotFound | ReviewError::NotQuarantined => parts(StatusCode::NOT_FOUND, error.to_string(), LISTED),
        ReviewError::Unreadable => unreadable(),
        ReviewError::DiskFull => {
            parts(StatusCode::INSUFFICIENT_STORAGE, error.to_string(), "nothing was changed; free disk space and retry")
        }
        ReviewError::Busy => parts(StatusCode::SERVICE_UNAVAILABLE, error.to_string(), "retry shortly"),
        ReviewError::StorageFailed => {
            parts(StatusCode::SERVICE_UNAVAILABLE, error.to_string(), "see the server log for details")
        }
        _ => parts(StatusCode::INTERNAL_SERVER_ERROR, error.to_string(), "see the server log for details"),
    }
}

pub(super) fn precondition_failed() -> ErrorParts {
    parts(
        StatusCode::PRECONDITION_FAILED,
        "the If-Match or If-None-Match precondition failed",
        "read the document again and retry with its current ETag, which this response includes if the document exists",
    )
}

fn not_found() -> ErrorParts {
    parts(StatusCode::NOT_FOUND, "no such document", "create it with PUT")
}

fn gone() -> ErrorParts {
    parts(
        StatusCode::GONE,
        "the document is deleted",
        "its history is readable until the retention period ends, and tells whether it has expired; PUT recreates the \
         document, and so does a merge patch or an increment with `recreate=true`",
    )
}

fn not_here() -> ErrorParts {
    misdirected("of this document", &[])
}

fn unreadable() -> ErrorParts {
    parts(
        StatusCode::SERVICE_UNAVAILABLE,
        "the stored document cannot be read: it is damaged on this server",
        "retry or use another server while this server restores the document from its peers; `knot cluster damaged list` shows whether it is lost",
    )
}
