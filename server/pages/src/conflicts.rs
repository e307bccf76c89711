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

use super::listing::{Column, Listing, SortKey};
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

struct ConflictRow {
    href: String,
    key: String,
    collection: String,
    zone: Option<String>,
    /// The number of fields that have a conflict.
    places: usize,
    modified: Moment,
}

impl ConflictRow {
    fn new(document: &Conflicted, now: i64) -> Self {
        let id = &document.id;
        Self {
            href: href(id.scope(), id.collection(), id.key()),
            key: id.key().to_owned(),
            collection: id.collection().to_owned(),
            zone: match id.scope() {
                Scope::Global => None,
                Scope::Zone(zone) => Some(zone.to_string()),
            },
            places: document.places,
            modified: Moment::new(document.modified, now),
        }
    }
}

#[derive(Template)]
#[template(path = "conflicts.html")]
struct ConflictsPage {
    shell: Shell,
    list: Listing,
    rows: Vec<ConflictRow>,
    /// Whether the startup scan has finished.
    is_complete: bool,
}

/// The URL of a document's page.
pub(crate) fn href(scope: &Scope, collection: &str, key: &str) -> String {
    let scope = match scope {
        Scope::Global => "global",
        Scope::Zone(_) => "zone",
    };
    format!("/documents/{scope}/{}/{}", encode(collection), encode(key))
}

/// Counts the readable documents with conflicts in the collections that `is_wanted` accepts.
pub(crate) fn count(api: &Api, access: &Access, is_wanted: impl Fn(&Scope, &str) -> bool) -> usize {
    let is_counted = |scope: &Scope, collection: &str| scope.is_held_in(&api.zone) && is_wanted(scope, collection);
    let conflicts = api.handle.conflicts();

    // If the caller may read only some keys of a collection, each document needs a check.
    let to_check = conflicts.list(|scope, name| is_counted(scope, name) && is_partly_readable(access, name));
    let in_readable_collections =
        conflicts.count(|scope, name| is_counted(scope, name) && access.readable_keys(name).is_all());
    in_readable_collections + to_check.iter().filter(|document| access.may_read(&document.id)).count()
}

fn is_partly_readable(access: &Access, collection: &str) -> bool {
    let keys = access.readable_keys(collection);
    !keys.is_empty() && !keys.is_all()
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
        "collection" => SortKey::text(found.id.collection()),
        "places" => SortKey::count(found.places),
        "modified" => SortKey::Number(found.modified),
        _ => SortKey::text(found.id.key()),
    });
    let rows = rows.iter().map(|document| ConflictRow::new(document, now)).collect();

    let is_complete = conflicts.is_complete();
    show(&ConflictsPage { shell: shell.watching(&[("watch", "documents")]), list, rows, is_complete })
}
