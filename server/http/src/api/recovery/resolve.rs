//! Applies unplaced edits, and resolves all of them at once.

use std::time::Duration;

use axum::extract::State;
use axum::http::Uri;
use axum::{Extension, Json};
use knot_api::build;
use knot_api::recovery::{ResolvedEntries, ResolvedEntry, SkippedEntry};
use knot_domain::accounts::{Caller, OWN_COLLECTIONS};
use knot_engine::documents::{DocumentId, Edit, Ttl};
use knot_engine::{EditError, EditOptions, ReadError, Unplaced, UnplacedReason};
use knot_formats::pointer::unescape;
use serde_json::Value;

use super::{PAGE, audit, dismiss, find_unplaced};
use crate::api::documents::ensure_held;
use crate::api::error::ApiError;
use crate::api::grants;
use crate::api::large::{self, fields_of};
use crate::api::query::{self, NoQuery};
use crate::api::state::{Api, Shared};

/// Reads of a document that other writers keep changing.
const ATTEMPTS_MAX: usize = 8;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Resolution {
    Apply,
    Dismiss,
}

/// Adds the result for one entry to `outcome`.
pub(crate) fn count_entry(outcome: &mut ResolvedEntries, number: u64, document: String, result: Result<(), ApiError>) {
    let Err(error) = result else {
        outcome.resolved += 1;
        return;
    };
    outcome.skipped += 1;
    if outcome.errors.len() < PAGE {
        outcome.errors.push(build!(SkippedEntry { number, document, error: error.parts().1.into() }));
    }
}

pub(crate) async fn apply_unplaced(api: &Api, by: &Caller, number: &str) -> Result<ResolvedEntry, ApiError> {
    let entry = find_unplaced(api, number).await?;
    resolve(api, by, &entry, Resolution::Apply).await?;
    Ok(audit(api, by, ("unplaced.apply", "applied an unplaced edit"), entry.number, Some(entry.document)).await)
}

/// Goes from oldest to newest, so the latest edit of a field wins.
pub(crate) async fn resolve_all(api: &Api, by: &Caller, resolution: Resolution) -> Result<ResolvedEntries, ApiError> {
    let (mut outcome, mut after) = (ResolvedEntries::default(), 0);
    // Entries that appear meanwhile were not meant.
    let count = api.handle.history_status().await?.unplaced;
    for _ in 0..count {
        let Some(entry) = api.handle.next_unplaced(after).await? else { break };
        after = entry.number;
        let result = match resolution {
            Resolution::Apply if entry.awaits_author => Err(ApiError::AwaitsAuthor),
            Resolution::Apply | Resolution::Dismiss => resolve(api, by, &entry, resolution).await,
        };
        count_entry(&mut outcome, after, entry.document.to_string(), result);
    }
    if outcome.resolved > 0 {
        let (event, did) = match resolution {
            Resolution::Apply => ("unplaced.apply", "applied"),
            Resolution::Dismiss => ("unplaced.dismiss", "dismissed"),
        };
        let details = format!("{did} {} of {count} unplaced edits on {}", outcome.resolved, api.name);
        api.accounts.note_about(by, event, details, [("server", &api.name)]).await;
    }
    Ok(outcome)
}

/// Removes the entry only after its write is durable. Applying it again after a crash writes the same values.
async fn resolve(api: &Api, by: &Caller, entry: &Unplaced, resolution: Resolution) -> Result<(), ApiError> {
    if entry.reason == UnplacedReason::Pending {
        return Err(ApiError::EntryInProgress);
    }
    if matches!(resolution, Resolution::Apply) {
        let wanted = |current: Option<Value>| match (entry.value.as_ref()?, current) {
            (ours, Some(current)) if !entry.fields.is_empty() => Some(overlay(current, ours, &entry.fields)),
            (ours, _) => Some(ours.clone()),
        };
        rewrite(api, by, &entry.document, (entry.ttl, entry.keeps_deadline), wanted).await?;
    }
    dismiss(api, entry.number).await
}

/// Replaces a document with what `wanted` makes of its current value. `None` stands for no document. `ttl` is that
/// of the edits which are applied, and `keeps_deadline` means that they said nothing about it.
pub(crate) async fn rewrite(
    api: &Api,
    by: &Caller,
    id: &DocumentId,
    (ttl, keeps_deadline): (Option<Duration>, bool),
    wanted: impl Fn(Option<Value>) -> Option<Value>,
) -> Result<(), ApiError> {
    // A raw write could revive a revoked token or a deleted user.
    if id.collection().starts_with(OWN_COLLECTIONS) {
        return Err(ApiError::ReservedCollection);
    }
    let access = api.access(by);
    if !access.may_edit(id) {
        return Err(grants::refusal(&access));
    }
    ensure_held(api, id.scope()).await?;
    for _ in 0..ATTEMPTS_MAX {
        let current = match api.handle.read(id.clone(), false).await? {
            Ok(view) => Some(view),
            Err(ReadError::NotFound | ReadError::Gone { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        let etag = current.as_ref().map(|view| view.summary.etag);
        // An interrupted attempt has left only a part of the whole document.
        let is_part = match (&current, wanted(None)) {
            (Some(view), Some(whole)) => large::is_interrupted(&api.handle, view, &whole).await??,
            _ => false,
        };
        let edit = match wanted(current.map(|view| view.value).filter(|_| !is_part)) {
            Some(value) => Edit::Put(value),
            None if etag.is_some() => Edit::Delete,
            None => return Ok(()),
        };
        let mut options = EditOptions::by(by.editor());
        let own = id.clone();
        let left = api.handle.query(move |engine, now| engine.expires_in(&own, now)).await?;
        options.ttl = match (ttl, etag.filter(|_| !is_part)) {
            (Some(ttl), None) => Ttl::For(ttl),
            // As with concurrent writes, the later deadline counts, and no deadline is the latest of all.
            (Some(ttl), Some(_)) => left.filter(|left| *left < ttl).map_or(Ttl::Keep, |_| Ttl::For(ttl)),
            (None, _) if keeps_deadline => Ttl::Keep,
            (None, _) => Ttl::Never,
        };
        match large::write(&api.handle, options, large::conditional(id, edit, etag)).await? {
            Err(EditError::Precondition { .. }) => {}
            edited => return Ok(edited.map(drop)?),
        }
    }
    Err(EditError::Busy.into())
}

/// Gives `current` the values that `ours` has at `pointers`, and removes the fields that `ours` lacks.
fn overlay(mut current: Value, ours: &Value, pointers: &[String]) -> Value {
    for pointer in pointers {
        let Some((parents, field)) = pointer.rsplit_once('/') else { continue };
        let (mut path, field) = (parents.split('/').skip(1).map(unescape), unescape(field));
        match ours.pointer(pointer) {
            Some(value) => {
                let parent =
                    path.fold(&mut current, |parent, name| fields_of(parent).entry(name).or_insert(Value::Null));
                fields_of(parent).insert(field, value.clone());
            }
            None => {
                let parent = path.try_fold(&mut current, |parent, name| parent.get_mut(name));
                if let Some(fields) = parent.and_then(Value::as_object_mut) {
                    fields.remove(&field);
                }
            }
        }
    }
    current
}

pub(super) async fn post_apply(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ResolvedEntry>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    apply_unplaced(&api, &by, uri.path().rsplit('/').nth(1).unwrap_or_default()).await.map(Json)
}

pub(super) async fn post_apply_all(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ResolvedEntries>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    resolve_all(&api, &by, Resolution::Apply).await.map(Json)
}

pub(super) async fn delete_all(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ResolvedEntries>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    resolve_all(&api, &by, Resolution::Dismiss).await.map(Json)
}
