//! Pages for browsing and creating documents.

mod document;
mod merge;
mod save;
mod versions;

use std::time::Duration;

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use knot_domain::accounts::{Caller, OWN_COLLECTIONS, Permission};
use knot_engine::documents::{COLLECTION_BYTES_MAX, DocumentId, Edit, Scope, is_label};
use knot_engine::{EditRequest, EtagMatch, Precondition, Summary};

use super::cluster::format_bytes;
use super::form::Fields;
use super::listing::{Column, Key, Listing, PAGE_ROWS};
use super::moment::Moment;
use super::page::{PageError, Problem, Shell, show, show_as};
use super::route::{Page, page};
use crate::api::error::ApiError;
use crate::api::operation::Needs;
use crate::api::path::encode;
use crate::api::state::Shared;

const PAGE: usize = PAGE_ROWS;
/// Larger collections can only be sorted by key.
const ORDERED_MAX: usize = 5_000;
const SIZES_TIMEOUT: Duration = Duration::from_millis(300);
const COLUMNS: &[Column] = &[("key", "Key"), ("modified", "Last modified"), ("changes", "Changes")];

pub(super) fn pages() -> Vec<Page> {
    const READS: Needs = Needs::OneOf(&[Permission::ReadDocuments]);
    const EDITS: Needs = Needs::OneOf(&[Permission::EditDocuments]);
    vec![
        page("/documents", READS, || get(collections)),
        page("/documents/new", EDITS, || get(form_new).post(create)).keeping_text(),
        page("/documents/{scope}/{collection}", READS, || get(list)),
        page("/documents/{scope}/{collection}/{*key}", READS, || get(document::read).post(document::change))
            .keeping_text(),
    ]
}

fn scope_of(api: &Shared, name: &str) -> Result<Scope, ApiError> {
    match name {
        "global" => Ok(Scope::Global),
        "zone" => Ok(Scope::Zone((&*api.zone).into())),
        _ => Err(ApiError::NoRoute),
    }
}

fn ensure_readable(by: &Caller, collection: &str) -> Result<(), ApiError> {
    if by.may_read(collection) { Ok(()) } else { Err(ApiError::Forbidden(Needs::Collection)) }
}

fn watching(shell: Shell, api: &Shared, scope: &str, collection: &str, key: &str) -> Shell {
    let zone = if scope == "zone" { &*api.zone } else { "" };
    shell.watching(&[("watch", "documents"), ("zone", zone), ("collection", collection), ("key", key)])
}

struct Collection {
    href: String,
    name: String,
    count: usize,
    size: String,
    conflicts: usize,
}

struct Group {
    title: String,
    help: &'static str,
    collections: Vec<Collection>,
}

#[derive(Template)]
#[template(path = "collections.html")]
struct Collections {
    shell: Shell,
    groups: Vec<Group>,
    may_edit: bool,
}

async fn collections(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
) -> Result<Response, PageError> {
    let zone = Scope::Zone((&*api.zone).into());
    let found =
        api.handle.query(move |engine, _| [engine.collections(&Scope::Global), engine.collections(&zone)]).await?;
    let [global, zone] = found;
    let sizes = api.handle.collection_sizes(SIZES_TIMEOUT).await?;
    let size = |at: &str, name: &str| sizes.bytes(&scope_of(&api, at).ok()?, name).map(format_bytes);
    let conflicts = |at: &str, name: &str| {
        let is_match =
            |scope: &Scope, collection: &str| (*scope == Scope::Global) == (at == "global") && collection == name;
        api.handle.conflicts().count(is_match)
    };
    let readable = |scope: &str, all: &[(std::sync::Arc<str>, usize)], own: bool| {
        let wanted = all.iter().filter(|(name, _)| name.starts_with(OWN_COLLECTIONS) == own && by.may_read(name));
        let collection = |(name, count): &(std::sync::Arc<str>, usize)| Collection {
            href: format!("/documents/{scope}/{}", encode(name)),
            name: name.to_string(),
            count: *count,
            size: size(scope, name).unwrap_or_else(|| "not measured yet".to_owned()),
            conflicts: conflicts(scope, name),
        };
        wanted.map(collection).collect::<Vec<_>>()
    };
    let groups = vec![
        Group {
            title: "Global".to_owned(),
            help: if api.accounts.is_leaf() {
                "Selected collections sync with the cluster."
            } else {
                "Replicated to every server."
            },
            collections: readable("global", &global, false),
        },
        Group {
            title: format!("In zone {}", api.zone),
            help: if api.accounts.is_leaf() {
                "Stored only on this leaf."
            } else {
                "Replicated only within this zone."
            },
            collections: readable("zone", &zone, false),
        },
        Group {
            title: "System".to_owned(),
            help: "Read-only here. Edit these records on their own pages.",
            collections: readable("global", &global, true),
        },
    ];
    let may_edit = by.may(Permission::EditDocuments);
    Ok(show(&Collections { shell: shell.watching(&[("watch", "documents")]), groups, may_edit }))
}

struct Row {
    href: String,
    key: String,
    modified: Moment,
    changes: u32,
    is_revived: bool,
    has_conflicts: bool,
}

#[derive(Template)]
#[template(path = "collection.html")]
struct List {
    shell: Shell,
    scope: String,
    collection: String,
    list: Listing,
    here: String,
    rows: Vec<Row>,
    next: Option<String>,
    is_first: bool,
    /// Too many documents for the requested sort.
    is_unordered: bool,
    may_edit: bool,
}

async fn list(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path((scope_name, collection)): Path<(String, String)>,
    uri: Uri,
) -> Result<Response, PageError> {
    let scope = scope_of(&api, &scope_name)?;
    ensure_readable(&by, &collection)?;
    api.leaf_role.ensure_fetched(&scope, &collection, false).await?;
    let path = format!("/documents/{scope_name}/{}", encode(&collection));
    let mut list = Listing::searching("prefix", &path, &uri, COLUMNS);
    let ordered = if list.has_default_sort() { None } else { gather(&api, &scope, &collection, &list.text).await? };
    let is_unordered = ordered.is_none() && !list.has_default_sort();
    let after = Some(Fields::of(&uri).get("after").to_owned()).filter(|after| !after.is_empty() && ordered.is_none());
    let (found, next) = match ordered {
        Some(all) => {
            let key = |summary: &Summary, column: &str| match column {
                "modified" => Key::Number(summary.modified.0),
                "changes" => Key::count(summary.changes),
                _ => Key::Text(summary.id.key().to_owned()),
            };
            (list.arrange(all, key), None)
        }
        None => {
            // Fetch one extra to detect a next page.
            let mut found = page_of(&api, &scope, &collection, (&list.text, after.clone(), PAGE + 1)).await?;
            let has_more = found.len() > PAGE;
            found.truncate(PAGE);
            let last = found.last().filter(|_| has_more).map(|last| list.after(last.id.key()));
            (found, last)
        }
    };
    let now = api.accounts.now();
    let row = |summary: &Summary| Row {
        href: format!("{path}/{}", encode(summary.id.key())),
        key: summary.id.key().to_owned(),
        modified: Moment::of(summary.modified.0, now),
        changes: summary.changes,
        is_revived: summary.revived,
        has_conflicts: api.handle.conflicts().has(&summary.id),
    };
    Ok(show(&List {
        shell: watching(shell, &api, &scope_name, &collection, ""),
        here: after.as_ref().map_or_else(|| list.here(), |after| list.after(after)),
        may_edit: by.may_edit(&collection),
        scope: scope_name,
        collection,
        list,
        rows: found.iter().map(row).collect(),
        next,
        is_first: after.is_none(),
        is_unordered,
    }))
}

async fn page_of(
    api: &Shared,
    scope: &Scope,
    collection: &str,
    (prefix, after, limit): (&str, Option<String>, usize),
) -> Result<Vec<Summary>, PageError> {
    let (scope, name, prefix) = (scope.clone(), collection.to_owned(), prefix.to_owned());
    let list =
        move |engine: &knot_node::handle::ServerEngine, _| engine.list(&scope, &name, &prefix, after.as_deref(), limit);
    Ok(api.handle.query(list).await?)
}

/// Returns `None` if more than [`ORDERED_MAX`] documents match.
async fn gather(
    api: &Shared,
    scope: &Scope,
    collection: &str,
    prefix: &str,
) -> Result<Option<Vec<Summary>>, PageError> {
    const AT_ONCE: usize = 512;
    let mut all: Vec<Summary> = Vec::new();
    while all.len() <= ORDERED_MAX {
        let after = all.last().map(|last| last.id.key().to_owned());
        let page = page_of(api, scope, collection, (prefix, after, AT_ONCE)).await?;
        let is_last = page.len() < AT_ONCE;
        all.extend(page);
        if is_last {
            return Ok(Some(all));
        }
    }
    Ok(None)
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

async fn form_new(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Response {
    let fields = Fields::of(&uri);
    let (scope, collection) = (fields.text("scope"), fields.text("collection"));
    let zone = api.zone.to_string();
    show(&DocumentForm {
        shell,
        problem: None,
        zone,
        scope,
        collection,
        key: String::new(),
        text: "{\n  \n}".to_owned(),
    })
}

async fn create(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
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
        text: fields.get("text").replace('\r', ""),
    };
    if fields.is_resumed() {
        return Ok(show(&DocumentForm { problem: Some(Problem::resumed()), ..form }));
    }
    let problem = match put_new(&api, &by, &form).await {
        Ok(()) => {
            let (collection, key) = (encode(&form.collection), encode(&form.key));
            let to = format!("/documents/{}/{collection}/{key}?done=document-saved", form.scope);
            return Ok(Redirect::to(&to).into_response());
        }
        Err(problem) => problem,
    };
    Ok(show_as(problem.status, &DocumentForm { problem: Some(problem), ..form }))
}

async fn put_new(api: &Shared, by: &Caller, form: &DocumentForm) -> Result<(), Problem> {
    let refuse = |error: ApiError| Problem::of(&error);
    let scope = scope_of(api, &form.scope).map_err(refuse)?;
    if is_label(&form.collection, COLLECTION_BYTES_MAX) && !by.may_edit(&form.collection) {
        return Err(refuse(ApiError::Forbidden(Needs::Collection)));
    }
    let id = DocumentId::new(scope, &form.collection, &form.key).map_err(|error| refuse(error.into()))?;
    api.leaf_role.ensure_document(&id, true).await.map_err(|error| refuse(error.into()))?;
    let value = save::parse(&form.text)?;
    let precondition = Precondition { if_none_match: Some(EtagMatch::Any), ..Precondition::default() };
    let request = EditRequest { precondition, ..EditRequest::new(id, Edit::Put(value)) };
    match api.documents.edit_as(by, request).await.map_err(|error| refuse(error.into()))? {
        Ok(_) => Ok(()),
        Err(knot_engine::EditError::Precondition { .. }) => Err(Problem::new(
            "A document with this key already exists.",
            "Choose another key, or edit the existing document.",
        )),
        Err(error) => Err(refuse(error.into())),
    }
}
