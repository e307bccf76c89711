//! Pages for browsing and creating documents.
//!
//! The `{scope}` in a page's path is `global`, or `zone` for the zone of this server.
//!
//! A form is *resumed* if its session had expired, and the login page has posted it again; it is then shown, but not
//! saved.

mod collection;
mod document;
mod invalid;
mod overview;
mod save;
mod settings;
mod versions;

use std::time::Duration;

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use knot_domain::accounts::{Access, OWN_COLLECTIONS, Permission};
use knot_domain::documents::error::DocumentError;
use knot_domain::documents::list::{self, VisibleCollection};
use knot_domain::documents::write::WriteOptions;
use knot_engine::documents::{COLLECTION_BYTES_MAX, DocumentId, Edit, Scope, is_label};
use knot_engine::{EditRequest, EtagMatch, Precondition};
use knot_node::handle::CollectionSizes;
use knot_routes::api::error::ApiError;
use knot_routes::api::grants;
use knot_routes::api::operation::Needs;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;

pub(crate) use self::overview::Overview;
use super::conflicts;
use super::form::Fields;
use super::page::{PageError, Problem, Shell, show, show_as};
use super::route::{Page, get, page};
use super::size::format_bytes;

/// If measuring the collections takes longer, the page shows earlier sizes.
const SIZES_TIMEOUT: Duration = Duration::from_millis(300);

pub(crate) fn pages() -> Vec<Page> {
    const READS: Needs = Needs::OneOf(&[Permission::ReadDocuments]);
    const EDITS: Needs = Needs::OneOf(&[Permission::EditDocuments]);
    let pages = [
        page("/documents", READS, get(collections)),
        page("/documents/new", EDITS, get(form_new).post(create)).preserving_input(),
        page("/documents/{scope}/{collection}", READS, get(collection::read)),
        page("/documents/{scope}/{collection}/{*key}", READS, get(document::read).post(document::change))
            .preserving_input(),
    ];

    // These pages concern a whole collection, and admit no caller that has only grants.
    let settings = page("/collections/{collection}", EDITS, get(settings::read).post(settings::change));
    let invalid = page("/collections/{collection}/invalid/{scope}", READS, get(invalid::read));
    pages.map(Page::applying_grants).into_iter().chain([settings, invalid]).collect()
}

/// Parses the `{scope}` of a path.
fn scope_of(api: &Shared, name: &str) -> Result<Scope, ApiError> {
    match name {
        "global" => Ok(Scope::Global),
        "zone" => Ok(Scope::Zone((&*api.zone).into())),
        _ => Err(ApiError::NoRoute),
    }
}

/// The path of a collection's page.
fn collection_href(scope: &Scope, collection: &str) -> String {
    let scope_name = if *scope == Scope::Global { "global" } else { "zone" };
    format!("/documents/{scope_name}/{}", encode(collection))
}

fn ensure_readable(access: &Access, collection: &str, key: &str) -> Result<(), ApiError> {
    if access.readable_keys(collection).contains(key) { Ok(()) } else { Err(grants::refusal(access)) }
}

/// Makes the page refresh when the document changes. An empty `key` watches the whole collection.
fn watching(shell: Shell, api: &Shared, scope: &str, collection: &str, key: &str) -> Shell {
    let zone = if scope == "zone" { &*api.zone } else { "" };
    shell.watching(&[("watch", "documents"), ("zone", zone), ("collection", collection), ("key", key)])
}

struct CollectionRow {
    href: String,
    name: String,
    count: usize,
    size: String,
    conflicts: usize,
}

/// The collections under one heading.
struct CollectionGroup {
    title: String,
    help: &'static str,
    collections: Vec<CollectionRow>,
}

#[derive(Template)]
#[template(path = "collections.html")]
struct CollectionsPage {
    shell: Shell,
    groups: Vec<CollectionGroup>,
    may_edit: bool,
}

async fn collections(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(access): Extension<Access>,
) -> Result<Response, PageError> {
    let global = list::collections(&api.handle, &access, &Scope::Global).await?;
    let own_zone = scope_of(&api, "zone")?;
    let zone = list::collections(&api.handle, &access, &own_zone).await?;
    let sizes = api.handle.collection_sizes(SIZES_TIMEOUT).await?;

    let builder = CollectionRowBuilder { api: &api, access: &access, sizes: &sizes };
    let (system, global): (Vec<_>, Vec<_>) = global.into_iter().partition(is_system);
    let zone: Vec<_> = zone.into_iter().filter(|collection| !is_system(collection)).collect();
    let is_leaf = api.accounts.is_leaf();
    let groups = vec![
        CollectionGroup {
            title: "Global".to_owned(),
            help: if is_leaf { "Selected collections sync with the cluster." } else { "Replicated to every server." },
            collections: builder.rows(&Scope::Global, &global),
        },
        CollectionGroup {
            title: format!("In zone {}", api.zone),
            help: if is_leaf { "Stored only on this leaf." } else { "Replicated only within this zone." },
            collections: builder.rows(&own_zone, &zone),
        },
        CollectionGroup {
            title: "System".to_owned(),
            help: "Read-only here. Edit these records on their own pages.",
            collections: builder.rows(&Scope::Global, &system),
        },
    ];

    let may_edit = !access.writable().is_empty();
    Ok(show(&CollectionsPage { shell: shell.watching(&[("watch", "documents")]), groups, may_edit }))
}

fn is_system(collection: &VisibleCollection) -> bool {
    collection.name.starts_with(OWN_COLLECTIONS)
}

/// Describes collections as one caller may see them.
struct CollectionRowBuilder<'a> {
    api: &'a Shared,
    access: &'a Access,
    sizes: &'a CollectionSizes,
}

impl CollectionRowBuilder<'_> {
    fn rows(&self, scope: &Scope, collections: &[VisibleCollection]) -> Vec<CollectionRow> {
        collections.iter().map(|collection| self.row(scope, collection)).collect()
    }

    fn row(&self, scope: &Scope, collection: &VisibleCollection) -> CollectionRow {
        CollectionRow {
            href: collection_href(scope, &collection.name),
            name: collection.name.clone(),
            count: collection.documents,
            size: self.size(scope, collection),
            conflicts: conflicts::count(self.api, self.access, |other, name| other == scope && name == collection.name),
        }
    }

    fn size(&self, scope: &Scope, collection: &VisibleCollection) -> String {
        // The size would include documents that the caller may not read.
        if !collection.is_whole {
            return String::new();
        }
        self.sizes.bytes(scope, &collection.name).map_or_else(|| "not measured yet".to_owned(), format_bytes)
    }
}

#[derive(Template)]
#[template(path = "document_new.html")]
struct DocumentForm {
    shell: Shell,
    problem: Option<Problem>,
    zone: String,
    scope: String,
    collection: String,
    key: String,
    text: String,
}

async fn form_new(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(access): Extension<Access>,
    uri: Uri,
) -> Result<Response, PageError> {
    if access.writable().is_empty() {
        return Err(grants::refusal(&access).into());
    }

    let fields = Fields::from_query(&uri);
    let scope = fields.text("scope");
    let collection = fields.text("collection");
    let zone = api.zone.to_string();
    let key = access.writable().keys(&collection).common_prefix().to_owned();
    Ok(show(&DocumentForm { shell, problem: None, zone, scope, collection, key, text: "{\n  \n}".to_owned() }))
}

async fn create(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(access): Extension<Access>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let form = DocumentForm {
        shell,
        problem: None,
        zone: api.zone.to_string(),
        scope: fields.text("scope"),
        collection: fields.text("collection"),
        key: fields.get("key").to_owned(),
        text: fields.multiline("text"),
    };
    if fields.is_resumed() {
        return Ok(show(&DocumentForm { problem: Some(Problem::resumed()), ..form }));
    }

    if let Err(problem) = put_new(&api, &access, &form).await {
        return Ok(show_as(problem.status, &DocumentForm { problem: Some(problem), ..form }));
    }
    let path = format!("/documents/{}/{}/{}", form.scope, encode(&form.collection), encode(&form.key));
    Ok(Redirect::to(&format!("{path}?done=document-saved")).into_response())
}

/// Creates the document, unless its key is taken.
async fn put_new(api: &Shared, access: &Access, form: &DocumentForm) -> Result<(), Problem> {
    let refuse = |error: ApiError| Problem::from_error(&error);
    let scope = scope_of(api, &form.scope).map_err(refuse)?;

    // An invalid collection name fails below, with a message that says what is wrong with it.
    if is_label(&form.collection, COLLECTION_BYTES_MAX) && !access.writable().contains(&form.collection, &form.key) {
        return Err(refuse(grants::refusal(access)));
    }
    let id = DocumentId::new(scope, &form.collection, &form.key).map_err(|error| refuse(error.into()))?;
    let value = save::parse(&form.text)?;

    let precondition = Precondition { if_none_match: Some(EtagMatch::Any), ..Precondition::default() };
    let request = EditRequest { precondition, ..EditRequest::new(id, Edit::Put(value)) };
    match api.documents.write(access, request, WriteOptions::default()).await {
        Ok(_) => Ok(()),
        Err(DocumentError::Edit(knot_engine::EditError::Precondition { .. })) => Err(Problem::new(
            "A document with this key already exists.",
            "Choose another key, or edit the existing document.",
        )),
        Err(error) => Err(refuse(error.into())),
    }
}
