//! The list of documents with conflicts.

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use axum::routing::get;
use knot_domain::accounts::{Caller, OWN_COLLECTIONS, Permission};
use knot_engine::documents::Scope;
use knot_node::handle::{Conflicted, Handle};

use super::listing::{Column, Key, Listing};
use super::moment::Moment;
use super::page::{Shell, is_shown, show};
use super::route::{Page, page};
use crate::api::operation::Needs;
use crate::api::path::encode;
use crate::api::state::Shared;

const COLUMNS: &[Column] =
    &[("document", "Document"), ("collection", "Collection"), ("places", "Fields"), ("modified", "Last modified")];

/// Indexes user collections until shutdown.
pub async fn follow(handle: Handle) {
    let _ = handle.conflicts().maintain(&handle, |collection| !collection.starts_with(OWN_COLLECTIONS)).await;
}

pub(super) fn pages() -> Vec<Page> {
    vec![page("/conflicts", Needs::OneOf(&[Permission::ReadDocuments]), || get(list))]
}

struct Row {
    href: String,
    key: String,
    collection: String,
    zone: Option<String>,
    places: usize,
    modified: Moment,
}

#[derive(Template)]
#[template(path = "conflicts.html")]
struct List {
    shell: Shell,
    list: Listing,
    rows: Vec<Row>,
    /// Whether the startup scan has finished.
    is_complete: bool,
}

pub(super) fn href(scope: &Scope, collection: &str, key: &str) -> String {
    let scope = match scope {
        Scope::Global => "global",
        Scope::Zone(_) => "zone",
    };
    format!("/documents/{scope}/{}/{}", encode(collection), encode(key))
}

async fn list(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Response {
    let mut list = Listing::new("/conflicts", &uri, COLUMNS);
    let conflicts = api.handle.conflicts();
    let found = conflicts.list(|scope, collection| is_shown(&api, &by, scope, collection));
    let found = found.into_iter().filter(|found| list.matches(&[found.id.key(), found.id.collection()])).collect();
    let now = api.accounts.now();
    let rows = list.arrange(found, |found, column| match column {
        "collection" => Key::text(found.id.collection()),
        "places" => Key::count(found.places),
        "modified" => Key::Number(found.modified),
        _ => Key::text(found.id.key()),
    });
    let row = |found: Conflicted| Row {
        href: href(found.id.scope(), found.id.collection(), found.id.key()),
        key: found.id.key().to_owned(),
        collection: found.id.collection().to_owned(),
        zone: match found.id.scope() {
            Scope::Global => None,
            Scope::Zone(zone) => Some(zone.to_string()),
        },
        places: found.places,
        modified: Moment::of(found.modified, now),
    };
    let rows = rows.into_iter().map(row).collect();
    let is_complete = conflicts.is_complete();
    show(&List { shell: shell.watching(&[("watch", "documents")]), list, rows, is_complete })
}
