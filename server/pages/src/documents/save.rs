//! Saves editor input, merging concurrent changes, and restores earlier versions.
//!
//! The form names the version that the editor has shown, its *base*, twice: by the ETag in `etag`, and by the heads in
//! `base`. If the ETag still matches, a save writes the user's text. Otherwise it merges the text with the stored value
//! against the base. A field that both have changed is *disputed*, and goes back to the user for a choice.

use axum::http::StatusCode;
use knot_domain::accounts::Access;
use knot_domain::documents::error::DocumentError;
use knot_domain::documents::write::WriteOptions;
use knot_engine::documents::{DocumentId, Edit};
use knot_engine::{EditError, EditRequest, Etag, EtagMatch, Precondition, ReadError};
use knot_formats::json;
use knot_formats::three_way::{merge, put};
use knot_routes::api::documents;
use knot_routes::api::error::ApiError;
use knot_routes::api::state::Shared;
use serde_json::Value;

use crate::form::Fields;
use crate::merge::CHOICE;
use crate::page::{Problem, sentence};

/// How often a save merges again because another writer was faster.
const MERGES_MAX: usize = 8;

/// Why nothing was saved.
pub(super) struct SaveError {
    pub(super) problem: Problem,
    pub(super) unmerged: Option<UnmergedInput>,
}

/// Input that the page must merge with the stored value before it shows the editor again.
pub(super) struct UnmergedInput {
    pub(super) typed: Value,
    /// The version that the user has edited, if it is known.
    pub(super) base: Option<Value>,
}

impl From<Problem> for SaveError {
    fn from(problem: Problem) -> Self {
        Self { problem, unmerged: None }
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
    let mut typed = parse(fields.get("text"))?;
    let base = version(api, by, id, fields.get("base")).await;

    // After a dispute, the form is based on the other writer's version. So "their" values come from the base.
    for (pointer, choice) in fields.with_prefix(CHOICE) {
        if choice != "theirs" {
            continue;
        }
        // An empty pointer is the whole document, so the user has chosen to discard the whole text.
        if pointer.is_empty() {
            return Ok("nothing-changed");
        }
        let value = base.as_ref().and_then(|base| base.pointer(pointer));
        if !put(&mut typed, pointer, value) {
            let error = format!("Cannot apply their value: {pointer} no longer exists in your text.");
            return Err(Problem::new(&error, "Nothing was saved. Keep your value, or restore the field.").into());
        }
    }

    let opened = fields.get("etag");
    match try_edit(api, by, id, Edit::Put(typed.clone()), opened).await {
        Ok(_) => Ok("document-saved"),
        Err(DocumentError::Edit(EditError::Precondition { .. })) => {
            merge_and_save(api, by, id, UnmergedInput { typed, base }, opened).await
        }
        Err(error) => Err(error.into()),
    }
}

/// Saves a document that has changed since the editor opened with the ETag `opened`. Returns the flash message key.
async fn merge_and_save(
    api: &Shared,
    by: &Access,
    id: &DocumentId,
    input: UnmergedInput,
    opened: &str,
) -> Result<&'static str, SaveError> {
    for _ in 0..MERGES_MAX {
        let current = match api.handle.read(id.clone(), false).await? {
            Ok(view) => view,
            // The editor opened after the deletion, so the user means to recreate the document.
            Err(ReadError::Gone { etag }) if opened.parse() == Ok(etag) => {
                recreate(api, by, id, input.typed).await?;
                return Ok("document-saved");
            }
            Err(ReadError::Gone { .. }) => {
                let input = UnmergedInput { typed: input.typed, base: None };
                return Err(SaveError { problem: deleted_meanwhile(), unmerged: Some(input) });
            }
            Err(error) => return Err(error.into()),
        };

        let merged = match input.base.as_ref().map(|base| merge(base, &input.typed, &current.value)) {
            Some(merged) if merged.disputes.is_empty() => merged,
            Some(_) | None => return Err(SaveError { problem: disputed(), unmerged: Some(input) }),
        };

        match try_edit(api, by, id, Edit::Put(merged.value), &current.summary.etag.to_string()).await {
            Ok(_) => return Ok("document-merged"),
            Err(DocumentError::Edit(EditError::Precondition { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(SaveError { problem: changed_meanwhile(), unmerged: Some(input) })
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

/// The document's value at the heads `base`. Returns `None` if that version is deleted or cannot be read.
pub(super) async fn version(api: &Shared, by: &Access, id: &DocumentId, base: &str) -> Option<Value> {
    let view = documents::version(api, by, id, base).await.ok()?;
    if view.deleted { None } else { Some(view.value) }
}

/// Edits only if `etag` still matches. A malformed ETag counts as a mismatch.
async fn try_edit(api: &Shared, by: &Access, id: &DocumentId, edit: Edit, etag: &str) -> Result<Etag, DocumentError> {
    let expected: Etag = etag.parse().map_err(|_| EditError::Precondition { current: None })?;
    let precondition = Precondition { if_match: Some(EtagMatch::OneOf(vec![expected])), ..Precondition::default() };
    let request = EditRequest { precondition, ..EditRequest::new(id.clone(), edit) };
    Ok(api.documents.write(by, request, WriteOptions::default()).await?.edited.etag)
}

/// Like [`try_edit`], with a message for the user if `etag` does not match.
pub(super) async fn edit(
    api: &Shared,
    by: &Access,
    id: &DocumentId,
    edit: Edit,
    etag: &str,
) -> Result<Etag, SaveError> {
    match try_edit(api, by, id, edit, etag).await {
        Err(DocumentError::Edit(EditError::Precondition { .. })) => Err(changed_meanwhile().into()),
        outcome => Ok(outcome?),
    }
}

pub(super) fn changed_meanwhile() -> Problem {
    Problem {
        status: StatusCode::PRECONDITION_FAILED,
        error: "The document has changed since you opened this page.".to_owned(),
        hint: "Nothing was saved. Review the current version and try again.".to_owned(),
    }
}

fn deleted_meanwhile() -> Problem {
    Problem {
        status: StatusCode::PRECONDITION_FAILED,
        error: "This document was deleted while you were editing.".to_owned(),
        hint: "Nothing was saved. Save again to recreate it with your content.".to_owned(),
    }
}

fn disputed() -> Problem {
    Problem {
        status: StatusCode::PRECONDITION_FAILED,
        error: "Another user changed the same fields.".to_owned(),
        hint: "Nothing was saved. Choose a value for each conflicting field and save again.".to_owned(),
    }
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
