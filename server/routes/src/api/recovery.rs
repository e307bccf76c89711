//! This server's unplaced edits and damaged documents.
//!
//! An *unplaced edit* is a late edit that could not be replayed. Its list also shows those whose replay is still
//! pending. Both lists are local to this server, and number their entries from 1.
//!
//! Cluster access reveals document names. Values and field names also require read access to the document.

mod resolve;

use axum::extract::State;
use axum::http::Uri;
use axum::{Extension, Json};
use knot_api::build;
use knot_api::recovery::{
    DamagedEntry, EntriesQuery, EntryPage, ResolvedEntries, ResolvedEntry, UnplacedEntry, UnplacedValue,
};
use knot_domain::accounts::{Access, Caller, SESSIONS, TOKENS, Token};
use knot_domain::documents::listed::Resolution;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{DamageKind, Damaged, EditRequest, Unplaced, UnplacedReason};
use knot_formats::timestamp::rfc3339;
use knot_node::handle::Submission;

use self::resolve::{delete_all, post_apply, post_apply_all};
pub use self::resolve::{describe_resolved, resolve_all, resolve_unplaced};
use super::cluster::{MANAGE, TAG, VIEW};
use super::error::ApiError;
use super::grants;
use super::operation::{Operation, delete, get, post};
use super::query::{self, NoQuery};
use super::state::{Api, Shared};

const PAGE_ENTRIES: usize = 100;

pub(super) fn operations() -> Vec<Operation> {
    const UNPLACED: &str = "/api/cluster/unplaced/{number}";
    vec![
        get("/api/cluster/unplaced", TAG, "List edits that could not be merged", VIEW, get_unplaced)
            .query::<EntriesQuery>()
            .gives::<EntryPage<UnplacedEntry>>(),
        get(UNPLACED, TAG, "Read an unplaced edit with its value", VIEW, get_value).gives::<UnplacedValue>(),
        delete(UNPLACED, TAG, "Dismiss an unplaced edit", MANAGE, delete_unplaced).gives::<ResolvedEntry>(),
        post("/api/cluster/unplaced/{number}/apply", TAG, "Apply an unplaced edit", MANAGE, post_apply)
            .gives::<ResolvedEntry>(),
        post("/api/cluster/unplaced/apply", TAG, "Apply all unplaced edits", MANAGE, post_apply_all)
            .gives::<ResolvedEntries>(),
        delete("/api/cluster/unplaced", TAG, "Dismiss all unplaced edits", MANAGE, delete_all)
            .gives::<ResolvedEntries>(),
        get("/api/cluster/damaged", TAG, "List damaged documents", VIEW, get_damaged)
            .query::<EntriesQuery>()
            .gives::<EntryPage<DamagedEntry>>(),
        delete("/api/cluster/damaged/{number}", TAG, "Accept the loss of damaged changes", MANAGE, delete_damaged)
            .gives::<ResolvedEntry>(),
    ]
}

/// Builds a page from up to [`PAGE_ENTRIES`] + 1 entries. The extra one only shows that another page follows.
fn page<T: Default>(mut data: Vec<T>, number: fn(&T) -> u64) -> EntryPage<T> {
    let has_more = data.len() > PAGE_ENTRIES;
    data.truncate(PAGE_ENTRIES);
    let next = if has_more { data.last().map(number) } else { None };
    build!(EntryPage::<T> { next, data })
}

fn describe(entry: &Unplaced, by: &Access) -> UnplacedEntry {
    let (reason, explanation) = match entry.reason {
        UnplacedReason::Pending => ("pending", "the server will retry the edit once it has the current document"),
        UnplacedReason::Deleted => ("deleted", "the cluster has deleted the document"),
        UnplacedReason::Conflict => ("conflict", "the edits cannot be merged with the cluster's version"),
        _ => ("other", "see the server's log"),
    };

    let fields = by.may_read(&entry.document).then(|| entry.fields.clone());
    build!(UnplacedEntry {
        number: entry.number,
        document: entry.document.to_string(),
        reason: reason.to_owned(),
        explanation: explanation.to_owned(),
        fields,
        modified: rfc3339(entry.modified)
    })
}

/// Lists the unplaced edits whose numbers exceed `after`.
pub async fn unplaced(api: &Api, by: &Caller, mut after: u64) -> Result<EntryPage<UnplacedEntry>, ApiError> {
    let access = api.access(by);
    let mut rows = Vec::new();
    // One at a time, because each entry carries a whole document.
    while rows.len() <= PAGE_ENTRIES
        && let Some(entry) = api.handle.next_unplaced(after).await?
    {
        after = entry.number;
        rows.push(describe(&entry, &access));
    }
    Ok(page(rows, |row| row.number))
}

/// Whether the first page has an entry that the server no longer retries.
pub(super) async fn has_unplaced_for_operator(api: &Api) -> Result<bool, ApiError> {
    Ok(unplaced(api, &Caller::machine(), 0).await?.data.iter().any(|row| row.reason != "pending"))
}

/// Lists the damaged documents whose numbers exceed `after`.
pub async fn damaged(api: &Api, after: u64) -> Result<EntryPage<DamagedEntry>, ApiError> {
    let entries = api.handle.damaged(after, PAGE_ENTRIES + 1).await?;
    Ok(page(entries.into_iter().map(describe_damaged).collect(), |row| row.number))
}

fn describe_damaged(entry: Damaged) -> DamagedEntry {
    let state = if entry.lost { "lost" } else { "healing" };
    let kind = match entry.kind {
        DamageKind::Doubtful => "doubtful",
        DamageKind::LostCommits => "lost_commits",
        DamageKind::Damaged | _ => "damaged",
    };
    build!(DamagedEntry {
        number: entry.number,
        document: entry.document.map(|id| id.to_string()),
        state: state.to_owned(),
        changes: entry.changes,
        kind: kind.to_owned()
    })
}

pub async fn unplaced_value(api: &Api, by: &Caller, number: &str) -> Result<UnplacedValue, ApiError> {
    let entry = find_unplaced(api, number).await?;
    let access = api.access(by);
    if !access.may_read(&entry.document) {
        return Err(grants::refusal(&access));
    }
    Ok(build!(UnplacedValue { entry: describe(&entry, &access), value: entry.value }))
}

/// Accepts the loss of a document's damaged changes. This is refused while the document may still heal.
pub async fn dismiss_damaged(api: &Api, by: &Caller, number: &str) -> Result<ResolvedEntry, ApiError> {
    let number = parse_number(number)?;
    let entry = api.handle.query(move |engine, _| engine.damaged(number - 1, 1).pop()).await?;
    let Damaged { document, lost, .. } = entry.filter(|entry| entry.number == number).ok_or(ApiError::NoEntry)?;
    if !lost {
        return Err(ApiError::EntryInProgress);
    }

    match document.clone().filter(|id| matches!(id.collection(), SESSIONS | TOKENS)) {
        // The lost change may have been a revocation, so fail closed. The write also clears the entry.
        Some(id) => {
            let revoked = Edit::Put(Token::revocation(api.accounts.now()));
            api.handle.submit(EditRequest::new(id, revoked), Submission::InOrder(None)).await?.outcome?;
        }
        None => dismiss(api, number).await?,
    }
    Ok(audit(api, by, "damaged.dismiss", "accepted the loss of changes", number, document).await)
}

async fn find_unplaced(api: &Api, number: &str) -> Result<Unplaced, ApiError> {
    let number = parse_number(number)?;
    let entry = api.handle.next_unplaced(number - 1).await?;
    entry.filter(|entry| entry.number == number).ok_or(ApiError::NoEntry)
}

fn parse_number(number: &str) -> Result<u64, ApiError> {
    number.parse().ok().filter(|number| *number > 0).ok_or(ApiError::NoEntry)
}

async fn dismiss(api: &Api, number: u64) -> Result<(), ApiError> {
    if api.handle.dismiss(number).await? { Ok(()) } else { Err(ApiError::NoEntry) }
}

/// Writes the audit entry for a resolved entry, and returns the response. It omits the name of a zone's document,
/// because the audit log is global.
async fn audit(
    api: &Api,
    by: &Caller,
    event: &'static str,
    action: &str,
    number: u64,
    id: Option<DocumentId>,
) -> ResolvedEntry {
    let global = id.as_ref().filter(|id| *id.scope() == Scope::Global);
    let name = global.map_or_else(|| "a document".to_owned(), ToString::to_string);
    let details = format!("{action} of {name} on {}", api.name);
    api.accounts.note_about(by, event, details, [("server", &api.name), ("number", &number.to_string())]).await;
    build!(ResolvedEntry { number, document: id.map(|id| id.to_string()) })
}

async fn get_unplaced(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<EntryPage<UnplacedEntry>>, ApiError> {
    let EntriesQuery { after, .. } = query::parse(&uri)?;
    unplaced(&api, &by, after).await.map(Json)
}

async fn get_damaged(State(api): State<Shared>, uri: Uri) -> Result<Json<EntryPage<DamagedEntry>>, ApiError> {
    let EntriesQuery { after, .. } = query::parse(&uri)?;
    damaged(&api, after).await.map(Json)
}

async fn get_value(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<UnplacedValue>, ApiError> {
    unplaced_value(&api, &by, number_in(&uri)?).await.map(Json)
}

async fn delete_unplaced(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ResolvedEntry>, ApiError> {
    resolve_unplaced(&api, &by, number_in(&uri)?, Resolution::Dismiss).await.map(Json)
}

async fn delete_damaged(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Json<ResolvedEntry>, ApiError> {
    dismiss_damaged(&api, &by, number_in(&uri)?).await.map(Json)
}

/// The entry number at the end of the path. These routes take no query, so this refuses one.
fn number_in(uri: &Uri) -> Result<&str, ApiError> {
    let NoQuery {} = query::parse(uri)?;
    Ok(uri.path().rsplit('/').next().unwrap_or_default())
}
