//! Cluster Info: trimming, unplaced edits and damaged documents.
//!
//! An *unplaced edit* was made on history that the cluster had already trimmed, and could not be replayed. An operator
//! applies or dismisses it.

use std::time::Duration;

use askama::Template;
use axum::Extension;
use axum::extract::{Path, State};
use axum::response::{Redirect, Response};
use knot_api::recovery::{DamagedEntry, EntryPage, UnplacedEntry, UnplacedValue};
use knot_domain::accounts::Caller;
use knot_domain::documents::listed::Resolution;
use knot_routes::api::error::ApiError;
use knot_routes::api::recovery;
use knot_routes::api::state::Shared;
use knot_routes::trimming::{Awaited, Trimming};

use crate::moment::{Moment, format_duration};
use crate::page::{PageError, Shell, show};

const DISMISSED: &str = "/cluster-info?done=entry-dismissed";

/// The progress of trimming, and the first page of each list that an operator must resolve.
pub(super) struct HistorySection {
    pub(super) trimming: Trimming,
    pub(super) unplaced: EntryPage<UnplacedEntry>,
    pub(super) damaged: EntryPage<DamagedEntry>,
    now_ms: i64,
}

impl HistorySection {
    pub(super) async fn read(api: &Shared, by: &Caller) -> Result<Self, ApiError> {
        Ok(Self {
            trimming: api.trimming().await?,
            unplaced: recovery::unplaced(api, by, 0).await?,
            damaged: recovery::damaged(api, 0).await?,
            now_ms: (api.wall)().0,
        })
    }

    pub(super) fn retention(&self) -> String {
        match self.trimming.retention_s {
            Some(seconds) => format!("for at least {}", format_duration(Duration::from_secs(seconds))),
            None => "forever".to_owned(),
        }
    }

    /// When trimming began to wait for `server`.
    pub(super) fn since(&self, server: &Awaited) -> Moment {
        Moment::new(server.since.0, self.now_ms)
    }
}

#[derive(Template)]
#[template(path = "unplaced.html")]
struct UnplacedPage {
    shell: Shell,
    row: UnplacedEntry,
    /// This server's former version of the document, or `None` for a deletion.
    text: Option<String>,
}

pub(super) async fn show_unplaced(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(number): Path<String>,
) -> Result<Response, PageError> {
    let UnplacedValue { entry: row, value, .. } = recovery::unplaced_value(&api, &by, &number).await?;
    Ok(show(&UnplacedPage { shell, row, text: value.map(|value| format!("{value:#}")) }))
}

pub(super) async fn dismiss_unplaced(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(number): Path<String>,
) -> Result<Redirect, PageError> {
    recovery::resolve_unplaced(&api, &by, &number, Resolution::Dismiss).await?;
    Ok(Redirect::to(DISMISSED))
}

pub(super) async fn apply_unplaced(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(number): Path<String>,
) -> Result<Redirect, PageError> {
    recovery::resolve_unplaced(&api, &by, &number, Resolution::Apply).await?;
    Ok(Redirect::to("/cluster-info?done=unplaced-applied"))
}

pub(super) async fn apply_all_unplaced(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
) -> Result<Redirect, PageError> {
    resolve_all(&api, &by, Resolution::Apply, "/cluster-info?done=unplaced-all-applied").await
}

pub(super) async fn dismiss_all_unplaced(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
) -> Result<Redirect, PageError> {
    resolve_all(&api, &by, Resolution::Dismiss, "/cluster-info?done=unplaced-all-dismissed").await
}

/// Resolves all unplaced edits, and redirects to the URL `done` unless some were skipped.
async fn resolve_all(api: &Shared, by: &Caller, resolution: Resolution, done: &str) -> Result<Redirect, PageError> {
    let is_complete = recovery::resolve_all(api, by, resolution).await?.skipped == 0;
    Ok(Redirect::to(if is_complete { done } else { "/cluster-info?done=unplaced-skipped" }))
}

pub(super) async fn dismiss_damaged(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(number): Path<String>,
) -> Result<Redirect, PageError> {
    recovery::dismiss_damaged(&api, &by, &number).await?;
    Ok(Redirect::to(DISMISSED))
}
