//! The routes that apply unplaced edits, and resolve all of them at once.
//!
//! To *resolve* an entry is to apply it as a new write, or to dismiss it. The domain's module `listed` does that for
//! unplaced edits and refused changes alike, and this module adds the audit entries.

use axum::extract::State;
use axum::http::Uri;
use axum::{Extension, Json};
use knot_api::build;
use knot_api::recovery::{ResolvedEntries, ResolvedEntry, SkippedEntry};
use knot_domain::accounts::Caller;
use knot_domain::documents::listed::{self, Resolution, Resolved, UnplacedEdits};

use super::{audit, parse_number};
use crate::api::error::ApiError;
use crate::api::query::{self, NoQuery};
use crate::api::state::{Api, Shared};

pub fn describe_resolved(Resolved { resolved, skipped, reasons }: Resolved) -> ResolvedEntries {
    let errors = reasons.into_iter().map(|(number, document, error)| {
        build!(SkippedEntry { number, document, error: ApiError::from(error).parts().message.into() })
    });
    build!(ResolvedEntries { resolved, skipped, errors: errors.collect() })
}

pub async fn resolve_unplaced(
    api: &Api,
    by: &Caller,
    number: &str,
    resolution: Resolution,
) -> Result<ResolvedEntry, ApiError> {
    let list = UnplacedEdits(&api.handle);
    let entry = listed::find(&list, parse_number(number)?).await?.ok_or(ApiError::NoEntry)?;
    listed::resolve(&api.documents, &api.access(by), &list, &entry, resolution).await?;

    let (event, action) = match resolution {
        Resolution::Apply => ("unplaced.apply", "applied an unplaced edit"),
        Resolution::Dismiss => ("unplaced.dismiss", "dismissed an unplaced edit"),
    };
    Ok(audit(api, by, event, action, entry.number, entry.document.ok()).await)
}

pub async fn resolve_all(api: &Api, by: &Caller, resolution: Resolution) -> Result<ResolvedEntries, ApiError> {
    let outcome = listed::resolve_all(&api.documents, &api.access(by), &UnplacedEdits(&api.handle), resolution).await?;
    if outcome.resolved > 0 {
        let (event, verb) = match resolution {
            Resolution::Apply => ("unplaced.apply", "applied"),
            Resolution::Dismiss => ("unplaced.dismiss", "dismissed"),
        };
        let count = outcome.resolved + outcome.skipped;
        let details = format!("{verb} {} of {count} unplaced edits on {}", outcome.resolved, api.name);
        api.accounts.note_about(by, event, details, [("server", &api.name)]).await;
    }
    Ok(describe_resolved(outcome))
}

pub(super) async fn post_apply(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ResolvedEntry>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    let number = uri.path().rsplit('/').nth(1).unwrap_or_default();
    resolve_unplaced(&api, &by, number, Resolution::Apply).await.map(Json)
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
