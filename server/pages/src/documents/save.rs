//! Saves editor input, merging concurrent changes, and restores earlier versions.

use axum::http::StatusCode;
use knot_domain::accounts::Access;
use knot_domain::documents::error::DocumentError;
use knot_domain::documents::write::WriteOptions;
use knot_engine::documents::{DocumentId, Edit};
use knot_engine::{EditError, EditRequest, Etag, EtagMatch, Precondition, ReadError};
use knot_formats::json;
use knot_formats::three_way::{merge, put};
use knot_routes::api::documents::heads;
use knot_routes::api::error::ApiError;
use knot_routes::api::state::Shared;
use serde_json::Value;

use crate::form::Fields;
use crate::merge::CHOICE;
use crate::page::{Problem, sentence};

/// Merge attempts when racing other writers.
const MERGES_MAX: usize = 8;

pub(super) struct Refused {
    pub(super) problem: Problem,
    /// Input that still needs merging, and its base if known.
    pub(super) merging: Option<(Value, Option<Value>)>,
}

impl From<Problem> for Refused {
    fn from(problem: Problem) -> Self {
        Self { problem, merging: None }
    }
}

macro_rules! from_errors {
    ($($error:ty),+) => {
        $(impl From<$error> for Refused {
            fn from(error: $error) -> Self {
                Problem::of(&error.into()).into()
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

/// Returns the flash message key.
pub(super) async fn save(api: &Shared, by: &Access, id: &DocumentId, fields: &Fields) -> Result<&'static str, Refused> {
    let mut typed = parse(fields.get("text"))?;
    let base = version(api, id, fields.get("base")).await;
    let theirs = fields.below(CHOICE).into_iter().filter(|(_, choice)| *choice == "theirs");
    for (pointer, _) in theirs {
        // "Their" values come from the form's base version.
        let value = base.as_ref().and_then(|base| base.pointer(pointer));
        if pointer.is_empty() {
            return Ok("nothing-changed");
        }
        if !put(&mut typed, pointer, value) {
            let error = format!("Cannot apply their value: {pointer} no longer exists in your text.");
            return Err(Problem::new(&error, "Nothing was saved. Keep your value, or restore the field.").into());
        }
    }
    match try_edit(api, by, id, Edit::Put(typed.clone()), fields.get("etag")).await {
        Ok(_) => return Ok("document-saved"),
        Err(DocumentError::Edit(EditError::Precondition { .. })) => {}
        Err(error) => return Err(error.into()),
    }
    for _ in 0..MERGES_MAX {
        let now = match api.handle.read(id.clone(), false).await? {
            Ok(view) => view,
            Err(ReadError::Gone { etag }) => return create_again(api, by, id, typed, (etag, fields.get("etag"))).await,
            Err(error) => return Err(error.into()),
        };
        let merged = base.as_ref().map(|base| merge(base, &typed, &now.value));
        let Some(merged) = merged.filter(|merged| merged.disputes.is_empty()) else {
            return Err(Refused { problem: disputed(), merging: Some((typed, base)) });
        };
        match try_edit(api, by, id, Edit::Put(merged.value), &now.summary.etag.to_string()).await {
            Ok(_) => return Ok("document-merged"),
            Err(DocumentError::Edit(EditError::Precondition { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Refused { problem: changed(), merging: Some((typed, base)) })
}

/// Writes an earlier version as a new change, unless the document has changed since the page opened.
pub(super) async fn restore(api: &Shared, by: &Access, id: &DocumentId, fields: &Fields) -> Result<(), Refused> {
    let heads = heads(api, id, fields.get("version")).await?;
    let version = api.handle.version(id.clone(), heads).await??;
    if version.deleted {
        return Err(ApiError::VersionDeleted.into());
    }
    let shown = fields.get("etag");
    match api.handle.read(id.clone(), false).await? {
        Ok(_) => edit(api, by, id, Edit::Put(version.value), shown).await.map(drop),
        Err(ReadError::Gone { etag }) if shown.parse() == Ok(etag) => {
            create_again(api, by, id, version.value, (etag, shown)).await.map(drop)
        }
        Err(ReadError::Gone { .. }) => Err(changed().into()),
        Err(error) => Err(error.into()),
    }
}

/// Recreates a document only if the editor opened after the deletion.
async fn create_again(
    api: &Shared,
    by: &Access,
    id: &DocumentId,
    typed: Value,
    (deleted, opened): (Etag, &str),
) -> Result<&'static str, Refused> {
    if opened.parse() != Ok(deleted) {
        let problem = Problem {
            status: StatusCode::PRECONDITION_FAILED,
            error: "This document was deleted while you were editing.".to_owned(),
            hint: "Nothing was saved. Save again to recreate it with your content.".to_owned(),
        };
        return Err(Refused { problem, merging: Some((typed, None)) });
    }
    let precondition = Precondition { if_none_match: Some(EtagMatch::Any), ..Precondition::default() };
    let request = EditRequest { precondition, ..EditRequest::new(id.clone(), Edit::Put(typed)) };
    api.documents.write(by, request, WriteOptions::default()).await?;
    Ok("document-saved")
}

pub(super) async fn version(api: &Shared, id: &DocumentId, base: &str) -> Option<Value> {
    let heads = heads(api, id, base).await.ok()?;
    let view = api.handle.version(id.clone(), heads).await.ok()?.ok()?;
    (!view.deleted).then_some(view.value)
}

async fn try_edit(api: &Shared, by: &Access, id: &DocumentId, edit: Edit, etag: &str) -> Result<Etag, DocumentError> {
    let expected: Etag = etag.parse().map_err(|_| EditError::Precondition { current: None })?;
    let precondition = Precondition { if_match: Some(EtagMatch::OneOf(vec![expected])), ..Precondition::default() };
    let request = EditRequest { precondition, ..EditRequest::new(id.clone(), edit) };
    Ok(api.documents.write(by, request, WriteOptions::default()).await?.edited.etag)
}

/// Edits only if `etag` still matches.
pub(super) async fn edit(api: &Shared, by: &Access, id: &DocumentId, edit: Edit, etag: &str) -> Result<Etag, Refused> {
    match try_edit(api, by, id, edit, etag).await {
        Err(DocumentError::Edit(EditError::Precondition { .. })) => Err(changed().into()),
        outcome => Ok(outcome?),
    }
}

pub(super) fn changed() -> Problem {
    Problem {
        status: StatusCode::PRECONDITION_FAILED,
        error: "The document has changed since you opened this page.".to_owned(),
        hint: "Nothing was saved. Review the current version and try again.".to_owned(),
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
