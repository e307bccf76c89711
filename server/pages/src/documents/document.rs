//! The document page: content, history, conflicts and editor.
//!
//! Changes are numbered from 0, and the page shows one part of them:
//!
//! ```text
//! 0 .. trimmed .. start .. older pages .. earlier .. this page .. before .. newer pages .. changes
//! ```

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use knot_domain::accounts::Access;
use knot_engine::documents::{Conflict, DocumentId, Edit};
use knot_engine::{DocumentView, HistoryEntry, NodeId, ReadError, Summary};
use knot_node::handle::ServerEngine;
use knot_routes::api::error::ApiError;
use knot_routes::api::grants;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;
use serde_json::{Value, json};

use super::save::{SaveError, changed_meanwhile, edit, restore, save};
use super::{ensure_readable, scope_of, versions, watching};
use crate::form::Fields;
use crate::moment::Moment;
use crate::page::{PageError, Problem, Shell, show_as};

/// History entries per page.
const HISTORY_LINES_MAX: u32 = 100;
/// Digits of an abbreviated hash.
pub(super) const SHORT_HASH_CHARS: usize = 12;

/// The scope, collection and key from the page's path.
pub(super) type DocumentPath = (String, String, String);

/// One of the values of a conflict. The winner has index 0.
struct ConflictSide {
    index: usize,
    text: String,
    /// The name of the server that wrote it.
    by: String,
}

/// A conflict, from whose sides the user can pick one.
struct ConflictBox {
    pointer: String,
    /// The first side removed the field or element.
    is_removed: bool,
    sides: Vec<ConflictSide>,
}

/// One change in the document's history.
struct HistoryLine {
    at: Moment,
    user: Option<String>,
    /// The authoring server.
    by: String,
    kind: &'static str,
    bytes: usize,
    /// The abbreviated hash.
    short: String,
    hash: String,
    /// The version before this change, with which the link "Diff" compares it. `None` if that is trimmed.
    before: Option<String>,
    quarantine: Option<String>,
}

#[derive(Template)]
#[template(path = "document.html")]
struct DocumentPage {
    shell: Shell,
    problem: Option<Problem>,
    scope: String,
    collection: String,
    collection_href: String,
    key: String,
    path: String,
    /// The stored value as indented JSON, or `None` if the document is deleted.
    text: Option<String>,
    /// The text in the editor.
    draft: String,
    /// The ETag when the editor opened.
    opened: String,
    /// The ETag that a save submits. It differs from `opened` if a live refresh has found a newer version.
    etag: String,
    /// The heads of the shown version, separated by commas. It is empty if they are unknown.
    heads: String,
    is_revived: bool,
    changes: u32,
    modified: Moment,
    conflicts: Vec<ConflictBox>,
    lines: Vec<HistoryLine>,
    /// The number of the oldest change in `lines`, counted from 0.
    earlier: u32,
    /// Number of trimmed changes.
    start: u32,
    /// The history cursor: `lines` end before the change with this number.
    before: Option<u32>,
    may_edit: bool,
    /// Whether the editor is expanded.
    is_open: bool,
}

/// What the server holds of a document, with one page of its history. The fields are as in [`DocumentPage`].
struct StoredDocument {
    /// `None` if deleted.
    read: Option<DocumentView>,
    summary: Summary,
    history: Vec<HistoryEntry>,
    earlier: u32,
    start: u32,
    heads: String,
}

impl StoredDocument {
    async fn load(api: &Shared, id: &DocumentId, before: Option<u32>) -> Result<Self, ApiError> {
        let read = match api.handle.read(id.clone(), true).await? {
            Ok(view) => Some(view),
            Err(ReadError::Gone { .. }) => None,
            Err(error) => return Err(error.into()),
        };

        let queried_id = id.clone();
        let query = move |engine: &ServerEngine, _| {
            let heads: Vec<String> =
                engine.heads(&queried_id).unwrap_or_default().iter().map(ToString::to_string).collect();
            engine.summary(&queried_id).map(|summary| (summary, heads, engine.history_start(&queried_id)))
        };
        let (latest, heads, start) = api.handle.query(query).await?.ok_or(ReadError::NotFound)?;

        // The history has the changes `start..latest.changes`, of which the page shows `earlier..end`.
        let end = before.unwrap_or(latest.changes).min(latest.changes).max(start);
        let earlier = end.saturating_sub(HISTORY_LINES_MAX).max(start);
        let history = api.handle.history_part(id.clone(), earlier..end).await??;

        let summary = read.as_ref().map_or_else(|| latest.clone(), |view| view.summary.clone());
        // A write between the two reads invalidates the heads.
        let heads = if latest.etag == summary.etag { heads.join(",") } else { String::new() };
        Ok(Self { read, summary, history, earlier, start, heads })
    }
}

/// The id and name of each member of the cluster.
struct ServerNames(Vec<(NodeId, String)>);

impl ServerNames {
    fn new(engine: &ServerEngine) -> Self {
        Self(engine.members().map(|member| (member.record.node, member.record.name.clone())).collect())
    }

    /// The name of the server with this id, or the start of the id if it is no member.
    fn get(&self, id: &str) -> String {
        if let Ok(node) = id.parse::<NodeId>()
            && let Some((_, name)) = self.0.iter().find(|(member, _)| *member == node)
        {
            return name.clone();
        }
        id.chars().take(8).collect()
    }
}

impl HistoryLine {
    fn new(api: &Shared, entry: HistoryEntry, parent: Option<String>, servers: &ServerNames, now: i64) -> Self {
        let editor = if entry.is_expiry() { None } else { entry.editor.as_ref() };
        Self {
            at: Moment::new(entry.time, now),
            user: editor.map(|editor| api.accounts.editor_name(editor)),
            by: servers.get(&entry.node),
            kind: if entry.is_expiry() { "expiry" } else { entry.kind },
            bytes: entry.bytes,
            short: entry.hash.chars().take(SHORT_HASH_CHARS).collect(),
            hash: entry.hash,
            before: parent,
            quarantine: entry.quarantine,
        }
    }
}

pub(super) fn pretty(value: &Value) -> String {
    serde_json::to_string_pretty(value).unwrap_or_default()
}

impl DocumentPage {
    async fn new(
        api: &Shared,
        shell: Shell,
        access: &Access,
        (scope, collection, key): DocumentPath,
        shown_before: Option<u32>,
    ) -> Result<Self, ApiError> {
        ensure_readable(access, &collection, &key)?;
        let id = DocumentId::new(scope_of(api, &scope)?, &collection, &key)?;
        api.documents.holdings().ensure_document(&id, false).await?;

        let StoredDocument { read, summary, history, earlier, start, heads } =
            StoredDocument::load(api, &id, shown_before).await?;
        let servers = api.handle.query(|engine, _| ServerNames::new(engine)).await?;
        let now = api.accounts.now();

        // On the oldest page of a trimmed history, a parent that is not on the page has been trimmed.
        let reaches_trimmed = start > 0 && earlier == start;
        let shown: Vec<String> = history.iter().map(|entry| entry.hash.clone()).collect();
        let lines = history.into_iter().rev().map(|entry| {
            let has_parents = !reaches_trimmed || entry.deps.iter().all(|parent| shown.contains(parent));
            let parent = has_parents.then(|| parent_version(&entry.deps));
            HistoryLine::new(api, entry, parent, &servers, now)
        });

        let text = read.as_ref().map(|view| pretty(&view.value));
        let etag = summary.etag.to_string();
        let path = format!("/documents/{scope}/{}/{}", encode(&collection), encode(&key));
        Ok(Self {
            shell: watching(shell, api, &scope, &collection, &key),
            problem: None,
            collection_href: format!("/documents/{scope}/{}", encode(&collection)),
            path,
            heads,
            draft: text.clone().unwrap_or_else(|| "{\n  \n}".to_owned()),
            text,
            opened: etag.clone(),
            etag,
            is_revived: summary.revived,
            changes: summary.changes,
            modified: Moment::new(summary.modified.0, now),
            conflicts: read.map(|view| conflict_boxes(view, &servers)).unwrap_or_default(),
            lines: lines.collect(),
            earlier,
            start,
            before: shown_before,
            may_edit: access.may_edit(&id),
            is_open: false,
            scope,
            collection,
            key,
        })
    }

    /// Shows the submitted text verbatim, since it may be invalid JSON.
    fn with_submitted_text(self, fields: &Fields, needs_new_base: bool) -> Self {
        let etag = if needs_new_base { self.etag } else { fields.text("etag") };
        Self { draft: fields.multiline("text"), is_open: true, opened: etag.clone(), etag, ..self }
    }

    /// A delete and a quarantined change have no value, and the current version needs no restore.
    fn may_restore(&self, line: &HistoryLine) -> bool {
        self.may_edit && line.kind == "edit" && line.quarantine.is_none() && line.hash != self.heads
    }

    /// Whether the document has changed since the editor opened.
    fn is_stale(&self) -> bool {
        self.opened != self.etag
    }
}

fn conflict_boxes(view: DocumentView, servers: &ServerNames) -> Vec<ConflictBox> {
    let mut boxes = Vec::new();
    for Conflict { pointer, values } in view.conflicts {
        let is_removed = view.value.pointer(&pointer).is_none();
        let sides = values.into_iter().enumerate().map(|(index, side)| ConflictSide {
            index,
            text: pretty(&side.value),
            by: servers.get(&side.node),
        });
        boxes.push(ConflictBox { pointer, is_removed, sides: sides.collect() });
    }
    boxes
}

pub(super) async fn read(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(access): Extension<Access>,
    Path(path): Path<DocumentPath>,
    uri: Uri,
) -> Result<Response, PageError> {
    let fields = Fields::from_query(&uri);
    if fields.has("from") && fields.has("to") {
        return versions::compare(&api, shell, &access, path, &fields.text("from"), &fields.text("to")).await;
    }

    let before = fields.text("before").parse().ok();
    let mut page = DocumentPage::new(&api, shell, &access, path, before).await?;
    // Live refreshes send the editor's original ETag.
    if let Some(opened) = fields.optional_text("etag") {
        page.opened = opened;
    }
    Ok(show_as(StatusCode::OK, &page))
}

pub(super) async fn change(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(access): Extension<Access>,
    Path(path): Path<DocumentPath>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let (scope, collection, key) = path.clone();

    // Write access alone is not enough: the editor merges with the stored value, and shows it.
    ensure_readable(&access, &collection, &key)?;
    if !access.writable().contains(&collection, &key) {
        return Err(grants::refusal(&access).into());
    }
    let id = DocumentId::new(scope_of(&api, &scope)?, &collection, &key).map_err(ApiError::from)?;

    let SaveError { problem, needs_new_base } = match run_action(&api, &access, &id, &fields).await {
        Ok(done @ "document-deleted") => {
            let to = format!("/documents/{scope}/{}?done={done}", encode(&collection));
            return Ok(Redirect::to(&to).into_response());
        }
        Ok(done) => {
            let to = format!("/documents/{scope}/{}/{}?done={done}", encode(&collection), encode(&key));
            return Ok(Redirect::to(&to).into_response());
        }
        Err(refused) => refused,
    };

    let page = DocumentPage::new(&api, shell, &access, path, None).await?;
    let page = if fields.has("text") { page.with_submitted_text(&fields, needs_new_base) } else { page };
    Ok(show_as(problem.status, &DocumentPage { problem: Some(problem), ..page }))
}

/// Does what the submit button asks for. Returns the flash message key.
async fn run_action(api: &Shared, by: &Access, id: &DocumentId, fields: &Fields) -> Result<&'static str, SaveError> {
    if fields.is_resumed() {
        return Err(Problem::resumed().into());
    }
    match fields.get("action") {
        "delete" => edit(api, by, id, Edit::Delete, fields.get("etag")).await.map(|_| "document-deleted"),
        "pick" => resolve_conflict(api, by, id, fields).await.map(|()| "document-saved"),
        "restore" => restore(api, by, id, fields).await.map(|()| "document-restored"),
        _ => save(api, by, id, fields).await,
    }
}

/// Resolves a conflict with the chosen value.
async fn resolve_conflict(api: &Shared, by: &Access, id: &DocumentId, fields: &Fields) -> Result<(), SaveError> {
    let view = api.handle.read(id.clone(), true).await??;

    // The conflicts of removed elements share a pointer, so the form also names the conflict's position.
    let position: usize = fields.get("conflict").parse().unwrap_or(0);
    let conflict = view.conflicts.iter().skip(position).find(|conflict| conflict.pointer == fields.get("pointer"));
    let conflict = conflict.ok_or_else(changed_meanwhile)?;
    let index: usize = fields.get("index").parse().map_err(|_| changed_meanwhile())?;

    let patch = resolution(&view.value, conflict, index).ok_or_else(changed_meanwhile)?;
    edit(api, by, id, Edit::JsonPatch(patch), fields.get("etag")).await?;
    Ok(())
}

/// The JSON Patch that resolves one conflict and no other.
fn resolution(document: &Value, Conflict { pointer, values }: &Conflict, index: usize) -> Option<Value> {
    let chosen = &values.get(index)?.value;
    if document.pointer(pointer).is_some() {
        return Some(json!([{"op": "replace", "path": pointer, "value": chosen}]));
    }

    // The winner has removed the value. Restoring it resolves the conflict, even if the same patch removes it again.
    let first_loser = values.get(1)?;
    let add = json!({"op": "add", "path": pointer, "value": first_loser.value});
    let (parent, _) = pointer.rsplit_once('/')?;
    // The pointer of a removed element appends it, so the second operation needs the index that it gets.
    let added = match document.pointer(parent)?.as_array() {
        Some(array) => format!("{parent}/{}", array.len()),
        None => pointer.clone(),
    };

    let apply_choice = match index {
        0 => json!({"op": "remove", "path": added}),
        _ => json!({"op": "replace", "path": added, "value": chosen}),
    };
    Some(Value::Array(vec![add, apply_choice]))
}

/// The parent version as a query value. Multiple hashes are abbreviated to fit the URL limit.
fn parent_version(deps: &[String]) -> String {
    match deps {
        [] => versions::START.to_owned(),
        [one] => one.clone(),
        several => {
            several.iter().map(|hash| hash.get(..SHORT_HASH_CHARS).unwrap_or(hash)).collect::<Vec<_>>().join(",")
        }
    }
}
