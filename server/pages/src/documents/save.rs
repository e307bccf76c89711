//! Saves editor input, merging concurrent changes, and restores earlier versions.
//!
//! The form names the version that the editor has shown by its ETag. A save is a write with that base, so a field that
//! another user has changed too becomes a conflict of the document.

use axum::http::StatusCode;
use knot_domain::accounts::{Access, Refusal};
use knot_domain::documents::based::BaseError;
use knot_domain::documents::error::DocumentError;
use knot_domain::documents::write::WriteOptions;
use knot_engine::documents::{DocumentId, Edit};
use knot_engine::{BaseVersion, EditError, EditRequest, Etag, EtagMatch, Precondition, ReadError};
use knot_formats::json;
use knot_routes::api::documents;
use knot_routes::api::error::ApiError;
use knot_routes::api::state::Shared;
use serde_json::Value;

use crate::form::Fields;
use crate::page::{Problem, sentence};

/// Why nothing was saved.
pub(super) struct SaveError {
    pub(super) problem: Problem,
    /// The user's text cannot merge, so the next save must replace the present version.
    pub(super) needs_new_base: bool,
}

impl From<Problem> for SaveError {
    fn from(problem: Problem) -> Self {
        Self { problem, needs_new_base: false }
    }
}

macro_rules! from_errors {
    ($($error:ty),+) => {
        $(impl From<$error> for SaveError {
            fn from(error: $error) -> Self {
                Problem::from_error(&error.into()).into()
            }
        })+
    };
}
from_errors!(DocumentError, ReadError, knot_node::handle::Stopped, ApiError);

pub(super) fn parse(text: &str) -> Result<Value, Problem> {
    json::parse(text).map_err(|error| {
        let hint = format!("Your changes have not been saved. {}", sentence(&error.hint));
        Problem::new(&sentence(&error.to_string()), &hint)
    })
}

/// Saves the editor's text. Returns the flash message key.
pub(super) async fn save(
    api: &Shared,
    by: &Access,
    id: &DocumentId,
    fields: &Fields,
) -> Result<&'static str, SaveError> {
    let request = EditRequest::new(id.clone(), Edit::Put(parse(fields.get("text"))?));
    let opened = fields.get("etag").parse().map_err(|_| cannot_merge())?;

    match api.documents.write_on(by, BaseVersion::Etag(opened), request, WriteOptions::default()).await {
        Ok(saved) if saved.next_base == Some(saved.written.edited.etag) => Ok("document-saved"),
        Ok(_) => Ok("document-merged"),
        Err(
            DocumentError::Base(BaseError::Gone)
            | DocumentError::Edit(EditError::Gone)
            | DocumentError::Refused(Refusal::BeforeShare),
        ) => Err(cannot_merge()),
        Err(error) => Err(error.into()),
    }
}

/// Writes an earlier version as a new change, unless the document has changed since the page opened.
pub(super) async fn restore(api: &Shared, by: &Access, id: &DocumentId, fields: &Fields) -> Result<(), SaveError> {
    let version = documents::version(api, by, id, fields.get("version")).await?;
    if version.deleted {
        return Err(ApiError::VersionDeleted.into());
    }

    let opened = fields.get("etag");
    match api.handle.read(id.clone(), false).await? {
        Ok(_) => edit(api, by, id, Edit::Put(version.value), opened).await.map(drop),
        Err(ReadError::Gone { etag }) if opened.parse() == Ok(etag) => recreate(api, by, id, version.value).await,
        Err(ReadError::Gone { .. }) => Err(changed_meanwhile().into()),
        Err(error) => Err(error.into()),
    }
}

/// Creates a deleted document again. Fails if another writer has done so first.
async fn recreate(api: &Shared, by: &Access, id: &DocumentId, value: Value) -> Result<(), SaveError> {
    let precondition = Precondition { if_none_match: Some(EtagMatch::Any), ..Precondition::default() };
    let request = EditRequest { precondition, ..EditRequest::new(id.clone(), Edit::Put(value)) };
    api.documents.write(by, request, WriteOptions::default()).await?;
    Ok(())
}

/// Edits only if `etag` still matches. A malformed ETag counts as a mismatch.
pub(super) async fn edit(
    api: &Shared,
    by: &Access,
    id: &DocumentId,
    edit: Edit,
    etag: &str,
) -> Result<Etag, SaveError> {
    let expected: Etag = etag.parse().map_err(|_| changed_meanwhile())?;
    let precondition = Precondition { if_match: Some(EtagMatch::OneOf(vec![expected])), ..Precondition::default() };
    let request = EditRequest { precondition, ..EditRequest::new(id.clone(), edit) };
    match api.documents.write(by, request, WriteOptions::default()).await {
        Err(DocumentError::Edit(EditError::Precondition { .. })) => Err(changed_meanwhile().into()),
        outcome => Ok(outcome?.edited.etag),
    }
}

pub(super) fn changed_meanwhile() -> Problem {
    Problem {
        status: StatusCode::PRECONDITION_FAILED,
        error: "The document has changed since you opened this page.".to_owned(),
        hint: "Nothing was saved. Review the current version and try again.".to_owned(),
    }
}

fn cannot_merge() -> SaveError {
    let problem = Problem {
        status: StatusCode::PRECONDITION_FAILED,
        error: "The version that you edited is gone, so your changes cannot be merged.".to_owned(),
        hint: "Nothing was saved. Compare your text with the current version, and save again to replace that."
            .to_owned(),
    };
    SaveError { problem, needs_new_base: true }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_json_reports_its_line() {
        for text in ["{\n  \"a\": 1,\n}", "{\"a\": 1,\n\n\"a\": 2}", "{\n\n\"id\": 18446744073709551617}"] {
            let problem = parse(text).unwrap_err();
            assert!(problem.error.contains("line 3"), "{}", problem.error);
        }
        assert_eq!(parse("{\"a\": 1}").unwrap(), json!({"a": 1}));
    }
}
