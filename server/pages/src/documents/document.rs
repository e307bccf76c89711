//! The document page: content, history, conflicts and editor.

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use knot_domain::accounts::Access;
use knot_engine::documents::{Conflict, DocumentId, Edit};
use knot_engine::{DocumentView, HistoryEntry, NodeId, ReadError, Summary};
use knot_formats::three_way::{Dispute as Disputed, Merged, merge, whole};
use knot_node::handle::ServerEngine;
use knot_routes::api::error::ApiError;
use knot_routes::api::grants;
use knot_routes::api::path::encode;
use knot_routes::api::state::Shared;
use serde_json::{Value, json};

use super::save::{Refused, changed, edit, restore, save, version};
use super::{ensure_readable, scope_of, versions, watching};
use crate::form::Fields;
use crate::merge::CHOICE;
use crate::moment::Moment;
use crate::page::{PageError, Problem, Shell, show_as};

/// History entries per page.
const SHOWN_MAX: u32 = 100;
/// Digits of an abbreviated hash.
const SHORT: usize = 12;

/// Scope, collection and key.
pub(super) type DocumentPath = (String, String, String);

struct Side {
    index: usize,
    text: String,
    by: String,
}

struct Dispute {
    pointer: String,
    /// The first side removed the field or element.
    is_removed: bool,
    sides: Vec<Side>,
}

struct Line {
    at: Moment,
    user: Option<String>,
    /// The authoring server.
    by: String,
    kind: &'static str,
    bytes: usize,
    short: String,
    hash: String,
    /// The parent version, unless trimmed.
    before: Option<String>,
    quarantine: Option<String>,
}

/// A field that the user and a concurrent save both changed.
struct Choice {
    pointer: String,
    mine: Option<String>,
    theirs: Option<String>,
    /// `mine`, `theirs` or empty.
    decided: String,
}

#[derive(Template)]
#[template(path = "document.html")]
struct Document {
    shell: Shell,
    problem: Option<Problem>,
    scope: String,
    collection: String,
    collection_href: String,
    key: String,
    path: String,
    /// `None` if deleted.
    value: Option<Value>,
    text: Option<String>,
    draft: String,
    choices: Vec<Choice>,
    /// The ETag when the editor opened.
    opened: String,
    etag: String,
    /// Heads matching `etag`. Empty if unknown.
    base: String,
    is_revived: bool,
    changes: u32,
    modified: Moment,
    disputes: Vec<Dispute>,
    lines: Vec<Line>,
    /// Number of changes before `lines`.
    earlier: u32,
    /// Number of trimmed changes.
    start: u32,
    /// History cursor.
    before: Option<u32>,
    may_edit: bool,
    is_open: bool,
}

struct Current {
    /// `None` if deleted.
    read: Option<DocumentView>,
    summary: Summary,
    history: Vec<HistoryEntry>,
    earlier: u32,
    start: u32,
    base: String,
}

impl Current {
    async fn of(api: &Shared, id: &DocumentId, before: Option<u32>) -> Result<Self, ApiError> {
        let read = match api.handle.read(id.clone(), true).await? {
            Ok(view) => Some(view),
            Err(ReadError::Gone { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        let looked = id.clone();
        let latest = move |engine: &ServerEngine, _| {
            let heads = engine.heads(&looked).unwrap_or_default().iter().map(ToString::to_string).collect::<Vec<_>>();
            engine.summary(&looked).map(|summary| (summary, heads, engine.history_start(&looked)))
        };
        let (now, heads, start) = api.handle.query(latest).await?.ok_or(ReadError::NotFound)?;
        let end = before.unwrap_or(now.changes).min(now.changes).max(start);
        let earlier = end.saturating_sub(SHOWN_MAX).max(start);
        let history = api.handle.history_part(id.clone(), earlier..end).await??;
        let summary = read.as_ref().map_or_else(|| now.clone(), |view| view.summary.clone());
        // A write between the two reads invalidates the heads.
        let base = if now.etag == summary.etag { heads.join(",") } else { String::new() };
        Ok(Self { read, summary, history, earlier, start, base })
    }
}

pub(super) fn pretty(value: &Value) -> String {
    serde_json::to_string_pretty(value).unwrap_or_default()
}

impl Document {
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
        let Current { read, summary, history, earlier, start, base } = Current::of(api, &id, shown_before).await?;
        let names = api.handle.query(|engine, _| {
            engine.members().map(|member| (member.record.node, member.record.name.clone())).collect::<Vec<_>>()
        });
        let names = names.await?;
        let name = |node: &str| {
            let found = node.parse::<NodeId>().ok().and_then(|node| names.iter().find(|(known, _)| *known == node));
            found.map_or_else(|| node.chars().take(8).collect(), |(_, name)| name.clone())
        };
        let now = api.accounts.now();
        let shown: Vec<String> = history.iter().map(|entry| entry.hash.clone()).collect();
        let is_kept = |hash: &String| start == 0 || earlier > start || shown.contains(hash);
        let line = |entry: HistoryEntry| Line {
            at: Moment::of(entry.time, now),
            user: entry.editor.as_ref().filter(|_| !entry.is_expiry()).map(|editor| api.accounts.editor_name(editor)),
            by: name(&entry.node),
            kind: if entry.is_expiry() { "expiry" } else { entry.kind },
            bytes: entry.bytes,
            short: entry.hash.chars().take(SHORT).collect(),
            hash: entry.hash,
            before: entry.deps.iter().all(is_kept).then(|| before(&entry.deps)),
            quarantine: entry.quarantine,
        };
        let text = read.as_ref().map(|view| pretty(&view.value));
        let etag = summary.etag.to_string();
        let path = format!("/documents/{scope}/{}/{}", encode(&collection), encode(&key));
        Ok(Self {
            shell: watching(shell, api, &scope, &collection, &key),
            problem: None,
            collection_href: format!("/documents/{scope}/{}", encode(&collection)),
            path,
            value: read.as_ref().map(|view| view.value.clone()),
            choices: Vec::new(),
            base,
            draft: text.clone().unwrap_or_else(|| "{\n  \n}".to_owned()),
            text,
            opened: etag.clone(),
            etag,
            is_revived: summary.revived,
            changes: summary.changes,
            modified: Moment::of(summary.modified.0, now),
            disputes: read.map(|view| disputes(view, &name)).unwrap_or_default(),
            lines: history.into_iter().rev().map(line).collect(),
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

    /// Merges the user's input with the current value.
    fn with_typed(self, typed: &Value, base: Option<&Value>) -> Self {
        let Some(theirs) = &self.value else { return Self { draft: pretty(typed), is_open: true, ..self } };
        let Merged { value, disputes } = base.map_or_else(|| whole(typed, theirs), |base| merge(base, typed, theirs));
        let choice = |Disputed { pointer, mine, theirs }: Disputed| Choice {
            pointer,
            mine: mine.as_ref().map(pretty),
            theirs: theirs.as_ref().map(pretty),
            decided: String::new(),
        };
        let choices = disputes.into_iter().map(choice).collect();
        Self { draft: pretty(&value), choices, is_open: true, ..self }
    }

    /// A delete and a quarantined change have no value, and the current version needs no restore.
    fn may_restore(&self, line: &Line) -> bool {
        self.may_edit && line.kind == "edit" && line.quarantine.is_none() && line.hash != self.base
    }

    fn is_stale(&self) -> bool {
        self.opened != self.etag
    }
}

fn disputes(view: DocumentView, name: &impl Fn(&str) -> String) -> Vec<Dispute> {
    let side = |(index, value): (usize, knot_engine::documents::ConflictValue)| Side {
        index,
        text: pretty(&value.value),
        by: name(&value.node),
    };
    let dispute = |Conflict { pointer, values }: Conflict| Dispute {
        is_removed: view.value.pointer(&pointer).is_none(),
        pointer,
        sides: values.into_iter().enumerate().map(side).collect(),
    };
    view.conflicts.into_iter().map(dispute).collect()
}

pub(super) async fn read(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(access): Extension<Access>,
    Path(place): Path<DocumentPath>,
    uri: Uri,
) -> Result<Response, PageError> {
    let fields = Fields::of(&uri);
    if fields.has("from") && fields.has("to") {
        return versions::compare(&api, shell, &access, place, (fields.text("from"), fields.text("to"))).await;
    }
    let before = fields.text("before").parse().ok();
    let mut page = Document::new(&api, shell, &access, place, before).await?;
    // Live refreshes send the editor's original ETag.
    let opened = fields.text("etag");
    if !opened.is_empty() {
        page.opened = opened;
    }
    Ok(show_as(StatusCode::OK, &page))
}

pub(super) async fn change(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(access): Extension<Access>,
    Path(place): Path<DocumentPath>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let (scope, collection, key) = place.clone();
    // The editor merges with the stored value, and shows it.
    ensure_readable(&access, &collection, &key)?;
    if !access.writable().contains(&collection, &key) {
        return Err(grants::refusal(&access).into());
    }
    let by = &access;
    let id = DocumentId::new(scope_of(&api, &scope)?, &collection, &key).map_err(ApiError::from)?;
    let changed = match fields.get("action") {
        _ if fields.is_resumed() => Err(Refused::from(Problem::resumed())),
        "delete" => edit(&api, by, &id, Edit::Delete, fields.get("etag")).await.map(|_| "document-deleted"),
        "pick" => pick(&api, by, &id, &fields).await.map(|()| "document-saved"),
        "restore" => restore(&api, by, &id, &fields).await.map(|()| "document-restored"),
        _ => save(&api, by, &id, &fields).await,
    };
    let refused = match changed {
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
    let page = Document::new(&api, shell, &access, place, None).await?;
    let Refused { problem, merging } = refused;
    let page = match merging {
        Some((typed, base)) => page.with_typed(&typed, base.as_ref()),
        // Preserve invalid JSON verbatim, with its base version.
        None if fields.has("text") => Document {
            choices: decided(&api, &id, &fields).await,
            draft: fields.get("text").replace('\r', ""),
            is_open: true,
            etag: fields.text("etag"),
            opened: fields.text("etag"),
            base: fields.text("base"),
            ..page
        },
        None => page,
    };
    Ok(show_as(problem.status, &Document { problem: Some(problem), ..page }))
}

/// Preserves conflict choices while the user fixes the text.
async fn decided(api: &Shared, id: &DocumentId, fields: &Fields) -> Vec<Choice> {
    let asked = fields.below(CHOICE);
    let theirs = if asked.is_empty() { None } else { version(api, id, fields.get("base")).await };
    let choice = |(pointer, decided): (&str, &str)| Choice {
        pointer: pointer.to_owned(),
        mine: Some("see the editor below".to_owned()),
        theirs: theirs.as_ref().and_then(|theirs| theirs.pointer(pointer)).map(pretty),
        decided: decided.to_owned(),
    };
    asked.into_iter().map(choice).collect()
}

/// Resolves a conflict with the chosen value.
async fn pick(api: &Shared, by: &Access, id: &DocumentId, fields: &Fields) -> Result<(), Refused> {
    let view = api.handle.read(id.clone(), true).await??;
    let number = |name: &str| fields.get(name).parse::<usize>().ok();
    // The conflicts of removed elements share a pointer.
    let mut conflicts = view.conflicts.iter().skip(number("conflict").unwrap_or(0));
    let conflict = conflicts.find(|conflict| conflict.pointer == fields.get("pointer"));
    let patch = conflict.zip(number("index")).and_then(|(conflict, index)| resolution(&view.value, conflict, index));
    edit(api, by, id, Edit::JsonPatch(patch.ok_or_else(changed)?), fields.get("etag")).await?;
    Ok(())
}

/// The JSON Patch that resolves one conflict and no other.
fn resolution(document: &Value, Conflict { pointer, values }: &Conflict, index: usize) -> Option<Value> {
    let chosen = &values.get(index)?.value;
    if document.pointer(pointer).is_some() {
        return Some(json!([{"op": "replace", "path": pointer, "value": chosen}]));
    }
    // Restoring a removed value resolves its conflict, even if the same patch removes it again.
    let mut patch = vec![json!({"op": "add", "path": pointer, "value": values.get(1)?.value})];
    let (parent, _) = pointer.rsplit_once('/')?;
    let array = document.pointer(parent)?.as_array();
    let added = array.map_or_else(|| pointer.clone(), |array| format!("{parent}/{}", array.len()));
    patch.push(match index {
        0 => json!({"op": "remove", "path": added}),
        _ => json!({"op": "replace", "path": added, "value": chosen}),
    });
    Some(patch.into())
}

/// The parent version as a query value. Multiple hashes are abbreviated to fit the URL limit.
fn before(deps: &[String]) -> String {
    match deps {
        [] => versions::START.to_owned(),
        [one] => one.clone(),
        several => several.iter().map(|hash| hash.get(..SHORT).unwrap_or(hash)).collect::<Vec<_>>().join(","),
    }
}
