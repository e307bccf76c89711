//! The list of leaves on a cluster server, and a leaf's own page.
//!
//! The *hub* is the part of a cluster server that serves leaves, and the *uplink* is a leaf's connection to it. Asking
//! `leaf_role` for the part that this server lacks gives the error for the user.

use askama::Template;
use axum::Extension;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::{Redirect, Response};
use knot_api::leaves::{LeafStatus, RefusedPage};
use knot_domain::accounts::{Caller, Permission, Refusal};
use knot_domain::documents::listed::Resolution;
use knot_domain::leaves::{Leaf, RefusedChange};
use knot_routes::api::error::ApiError;
use knot_routes::api::leaves::{apply_refused, dismiss_refused, refused_page, resolve_all_refused, status_of, visible};
use knot_routes::api::state::{Api, Shared};
use knot_routes::findings;

use super::form::Fields;
use super::listing::{Column, Listing, SortKey};
use super::moment::Moment;
use super::page::{LOGIN, PageError, Shell, sentence, show};
use super::route::{Page, get, page, post};

/// The most leaves that Cluster Info and the profile list.
const SECTION_ROWS_MAX: usize = 20;
/// The page shortens the value of a refused change to this length. The export has the whole value.
const VALUE_BYTES_MAX: usize = 2_000;
const COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("user", "User"),
    ("state", "State"),
    ("contact", "Last contact"),
    ("server", "Server"),
    ("version", "Version"),
    ("", "Local spaces"),
    ("", "Actions"),
];

pub(crate) fn pages() -> Vec<Page> {
    vec![
        page("/leaves", LOGIN, get(list)),
        page("/leaves/{id}", LOGIN, post(disconnect)),
        page("/leaf", LOGIN, get(this_leaf)),
        page("/leaf/retry", LOGIN, post(retry)),
        page("/leaf/{number}", LOGIN, post(dismiss)),
        page("/leaf/{number}/apply", LOGIN, post(apply)),
        page("/leaf/apply", LOGIN, post(apply_all)),
        page("/leaf/dismiss", LOGIN, post(dismiss_all)),
    ]
}

pub(crate) struct LeafRow {
    pub(crate) leaf: Leaf,
    pub(crate) contact: Moment,
    pub(crate) may_disconnect: bool,
}

pub(crate) struct LeafTable {
    pub(crate) rows: Vec<LeafRow>,
    pub(crate) total: usize,
}

impl LeafTable {
    /// The short table for another page: the leaves that `by` may see, or only those of the user `owner`.
    pub(crate) async fn section(api: &Api, by: &Caller, owner: Option<&str>) -> Result<Self, ApiError> {
        let mut leaves = visible(api, by).await?;
        leaves.retain(|leaf| owner.is_none_or(|owner| owner == leaf.user_id));
        let total = leaves.len();
        leaves.truncate(SECTION_ROWS_MAX);
        Ok(Self::new(api, by, leaves, total))
    }

    fn new(api: &Api, by: &Caller, leaves: Vec<Leaf>, total: usize) -> Self {
        let now = api.accounts.now();
        let row = |leaf: Leaf| LeafRow {
            contact: Moment::new(leaf.last_contact, now),
            may_disconnect: by.may(Permission::ManageUsers) || by.user() == Some(&leaf.user_id),
            leaf,
        };
        Self { rows: leaves.into_iter().map(row).collect(), total }
    }
}

#[derive(Template)]
#[template(path = "leaves.html")]
struct LeavesPage {
    shell: Shell,
    list: Listing,
    leaves: LeafTable,
}

async fn list(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Response, PageError> {
    // A leaf has no leaves of its own, so this fails there.
    api.leaf_role.hub()?;

    let mut list = Listing::new("/leaves", &uri, COLUMNS);
    let mut leaves = visible(&api, &by).await?;
    let total = leaves.len();
    leaves.retain(|leaf| list.matches(&[&leaf.name, &leaf.username]));
    let leaves = list.arrange(leaves, |leaf, column| match column {
        "user" => SortKey::text(&leaf.username),
        "state" => leaf.connected.into(),
        "contact" => SortKey::Number(leaf.last_contact),
        "server" => SortKey::text(&leaf.server),
        "version" => SortKey::text(&leaf.version),
        _ => SortKey::text(&leaf.name),
    });

    let leaves = LeafTable::new(&api, &by, leaves, total);
    Ok(show(&LeavesPage { shell: shell.watching(&[("watch", "leaves")]), list, leaves }))
}

async fn disconnect(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
) -> Result<Redirect, PageError> {
    api.leaf_role.hub()?.disconnect(&by, &id).await?;
    Ok(Redirect::to("/leaves?done=leaf-disconnected"))
}

/// A change of this leaf that the cluster has refused.
struct RefusedRow {
    number: u64,
    document: String,
    reason: String,
    at: Moment,
    value: Option<String>,
}

#[derive(Template)]
#[template(path = "leaf.html")]
struct LeafPage {
    shell: Shell,
    status: LeafStatus,
    rows: Vec<RefusedRow>,
    after: u64,
    next: Option<u64>,
}

async fn this_leaf(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    uri: Uri,
) -> Result<Response, PageError> {
    let after = Fields::from_query(&uri).get("after").parse().unwrap_or(0);
    let RefusedPage { data, next, .. } = refused_page(&api, after).await?;
    api.leaf_role.uplink()?.refresh().await?;
    let status = status_of(&api).ok_or(Refusal::NotALeaf)?;

    let row = |change: RefusedChange| RefusedRow {
        number: change.number,
        document: format!("{}/{}", change.collection, change.key),
        reason: sentence(&change.reason),
        at: Moment::new(change.at, api.accounts.now()),
        value: change.value.map(|value| shortened(value.to_string())),
    };
    Ok(show(&LeafPage { shell, status, rows: data.into_iter().map(row).collect(), after, next }))
}

fn shortened(mut text: String) -> String {
    if text.len() > VALUE_BYTES_MAX {
        text.truncate(text.floor_char_boundary(VALUE_BYTES_MAX));
        text.push('…');
    }
    text
}

async fn retry(State(api): State<Shared>) -> Result<Redirect, PageError> {
    api.leaf_role.uplink()?.retry_now();
    Ok(Redirect::to("/leaf"))
}

async fn dismiss(State(api): State<Shared>, Path(number): Path<String>) -> Result<Redirect, PageError> {
    dismiss_refused(&api, &number).await?;
    Ok(Redirect::to("/leaf?done=entry-dismissed"))
}

async fn apply(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    Path(number): Path<String>,
) -> Result<Redirect, PageError> {
    apply_refused(&api, &by, &number).await?;
    Ok(Redirect::to("/leaf?done=unplaced-applied"))
}

async fn apply_all(State(api): State<Shared>, Extension(by): Extension<Caller>) -> Result<Redirect, PageError> {
    resolve_all(&api, &by, Resolution::Apply, "/leaf?done=unplaced-all-applied").await
}

async fn dismiss_all(State(api): State<Shared>, Extension(by): Extension<Caller>) -> Result<Redirect, PageError> {
    resolve_all(&api, &by, Resolution::Dismiss, "/leaf?done=unplaced-all-dismissed").await
}

/// Resolves all refused changes, and redirects to the URL `done` unless some were skipped.
async fn resolve_all(api: &Api, by: &Caller, resolution: Resolution, done: &str) -> Result<Redirect, PageError> {
    let is_complete = resolve_all_refused(api, by, resolution).await?.skipped == 0;
    Ok(Redirect::to(if is_complete { done } else { "/leaf?done=unplaced-skipped" }))
}
