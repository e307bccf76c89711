//! The list of documents with conflicts.

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_domain::accounts::{Access, OWN_COLLECTIONS, Permission};
use knot_engine::documents::Scope;
use knot_node::handle::{Conflicted, Handle};
use knot_routes::api::operation::Needs;
use knot_routes::api::path::encode;
use knot_routes::api::state::{Api, Shared};

use super::listing::{Column, Key, Listing};
use super::moment::Moment;
use super::page::{Shell, show};
use super::route::{Page, get, page};

const COLUMNS: &[Column] =
    &[("document", "Document"), ("collection", "Collection"), ("places", "Fields"), ("modified", "Last modified")];

/// Indexes user collections until shutdown.
pub async fn follow(handle: Handle) {
    let _ = handle.conflicts().maintain(&handle, |collection| !collection.starts_with(OWN_COLLECTIONS)).await;
}

pub(crate) fn pages() -> Vec<Page> {
    vec![page("/conflicts", Needs::OneOf(&[Permission::ReadDocuments]), get(list)).applying_grants()]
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

pub(crate) fn href(scope: &Scope, collection: &str, key: &str) -> String {
    let scope = match scope {
        Scope::Global => "global",
        Scope::Zone(_) => "zone",
    };
    format!("/documents/{scope}/{}/{}", encode(collection), encode(key))
}

/// Counts the readable documents with conflicts in the collections that `is_wanted` accepts.
pub(crate) fn count(api: &Api, access: &Access, is_wanted: impl Fn(&Scope, &str) -> bool) -> usize {
    let keys = |scope: &Scope, collection: &str| {
        (scope.is_held_in(&api.zone) && is_wanted(scope, collection)).then(|| access.readable_keys(collection))
    };
    let conflicts = api.handle.conflicts();
    let in_part =
        conflicts.list(|scope, name| keys(scope, name).is_some_and(|keys| !keys.is_empty() && !keys.is_all()));
    conflicts.count(|scope, name| keys(scope, name).is_some_and(|keys| keys.is_all()))
        + in_part.iter().filter(|found| access.may_read(&found.id)).count()
}

async fn list(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(access): Extension<Access>,
    uri: Uri,
) -> Response {
    let mut list = Listing::new("/conflicts", &uri, COLUMNS);
    let conflicts = api.handle.conflicts();
    let found =
        conflicts.list(|scope, collection| scope.is_held_in(&api.zone) && !access.readable_keys(collection).is_empty());
    let found = found.into_iter().filter(|found| access.may_read(&found.id));
    let found = found.filter(|found| list.matches(&[found.id.key(), found.id.collection()])).collect();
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
