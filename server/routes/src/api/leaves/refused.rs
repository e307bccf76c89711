//! The routes that apply a leaf's refused changes, and resolve all of them at once.
//!
//! To *resolve* an entry is to apply it as a new write, or to dismiss it. The domain's module `listed` does that for
//! refused changes and unplaced edits alike, and this module adds the audit entries.

use axum::extract::{Path, State};
use axum::http::Uri;
use axum::{Extension, Json};
use knot_api::build;
use knot_api::recovery::{ResolvedEntries, ResolvedEntry};
use knot_domain::accounts::{Caller, Refusal};
use knot_domain::documents::listed::{self, Resolution};

use crate::api::error::ApiError;
use crate::api::query::{self, NoQuery};
use crate::api::recovery::describe_resolved;
use crate::api::state::{Api, Shared};

pub async fn apply_refused(api: &Api, by: &Caller, number: &str) -> Result<ResolvedEntry, ApiError> {
    let list = api.leaf_role.refused()?;
    let entry = listed::find(&list, number.parse().unwrap_or(0)).await?.ok_or(Refusal::Unknown("refused change"))?;
    listed::resolve(&api.documents, &api.access(by), &list, &entry, Resolution::Apply).await?;
    api.accounts.note_about(by, "refused.apply", format!("applied a refused change of {}", entry.name), []).await;
    Ok(build!(ResolvedEntry { number: entry.number, document: Some(entry.name) }))
}

pub async fn resolve_all_refused(api: &Api, by: &Caller, resolution: Resolution) -> Result<ResolvedEntries, ApiError> {
    let outcome = listed::resolve_all(&api.documents, &api.access(by), &api.leaf_role.refused()?, resolution).await?;
    if outcome.resolved > 0 {
        let (event, verb) = match resolution {
            Resolution::Apply => ("refused.apply", "applied"),
            Resolution::Dismiss => ("refused.dismiss", "dismissed"),
        };
        api.accounts.note_about(by, event, format!("{verb} {} refused changes", outcome.resolved), []).await;
    }
    Ok(describe_resolved(outcome))
}

pub(super) async fn post_apply(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(number): Path<String>,
    uri: Uri,
) -> Result<Json<ResolvedEntry>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    apply_refused(&api, &by, &number).await.map(Json)
}

pub(super) async fn post_apply_all(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ResolvedEntries>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    resolve_all_refused(&api, &by, Resolution::Apply).await.map(Json)
}

pub(super) async fn delete_all(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ResolvedEntries>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    resolve_all_refused(&api, &by, Resolution::Dismiss).await.map(Json)
}
