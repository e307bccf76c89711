//! One document: PUT, GET, PATCH, DELETE.
//!
//! The handlers turn the path, query and headers into a request. `etag` parses `If-Match` and `Knot-Base`, and
//! `idempotency` parses `Idempotency-Key`. `holdings()` refuses a document that this server does not store, such as
//! one of another zone.
//!
//! A write goes on to `documents::write` in `knot_domain`, which checks it and passes it to the engine. The
//! `Content-Type` of a PATCH selects its `PatchFormat`: a merge patch, a JSON Patch or an increment.
//!
//! A GET goes straight to the node's `Handle`, because the middleware in `api::guard` has checked the caller's rights.
//! `Handle::read_json` answers with the document's stored value if there is one, and otherwise asks the engine.

use std::borrow::Cow;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures_util::{FutureExt, TryFutureExt};
use knot_api::build;
use knot_api::changes::ChangesQuery;
use knot_api::documents::{
    ConflictView, DocumentPage, EditQuery, INCREMENT, Increment, JSON_PATCH, ListQuery, MERGE_PATCH, PAGE_ROWS_MAX,
    REPLICAS_MAX, ReadQuery, WriteResult,
};
use knot_api::feeds::FeedsRequest;
use knot_domain::accounts::{Access, Permission};
use knot_domain::collections::parse_ttl;
use knot_domain::documents::based::BasedWritten;
use knot_domain::documents::conflicts::field_conflict;
use knot_domain::documents::large::matches;
use knot_domain::documents::versions::check_version;
use knot_domain::documents::write::{Deadline, WriteOptions, Written};
use knot_engine::documents::{CHANGE_DEPS_MAX, DocumentId, Edit, Ttl};
use knot_engine::membership::MEMBERS_MAX;
use knot_engine::{BaseVersion, ChangeHash, EditRequest, Edited, Etag, Precondition, ReadError, VersionView};
use knot_node::handle::Stopped;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Map, Value};

use super::error::{ApiError, RequestError};
use super::limits::{LIMIT_MAX, REPLICAS_TIMEOUT_DEFAULT, REPLICAS_TIMEOUT_MAX};
use super::operation::{self as op, Needs, Operation};
use super::path::{Resource, resource};
use super::state::{Api, Shared};
use super::{body, changes, etag, feeds, history, idempotency, list, query};

const TAG: &str = "Documents";
/// The seconds until a document expires, rounded up.
pub(super) const EXPIRES_HEADER: HeaderName = HeaderName::from_static("knot-expires-in");

// The OpenAPI document publishes the limits of `knot_api`, and the handlers enforce ours.
const _: () = assert!(REPLICAS_MAX == MEMBERS_MAX && PAGE_ROWS_MAX == LIMIT_MAX);

pub(super) fn operations() -> Vec<Operation> {
    const COLLECTION: Needs = Needs::Collection;
    let mut operations = vec![
        op::get(changes::PATH, TAG, "Stream changes as server-sent events", READS, changes::changes)
            .takes_last_event_id()
            .query::<ChangesQuery>()
            .gives_as::<String>("text/event-stream"),
        op::post(feeds::PATH, "Feeds", "Stream several change feeds on one connection", READS, feeds::feeds)
            .only_reads()
            .takes::<FeedsRequest>()
            .gives_as::<String>("text/event-stream"),
    ];

    let paths = [
        ("/api/documents/{collection}", "/api/documents/{collection}/{key}"),
        ("/api/zones/{zone}/documents/{collection}", "/api/zones/{zone}/documents/{collection}/{key}"),
    ];
    for (collection, document) in paths {
        operations.extend([
            op::get(collection, TAG, "List a collection", COLLECTION, list::list)
                .query::<ListQuery>()
                .gives::<DocumentPage>(),
            op::get(document, TAG, "Read a document or its history", COLLECTION, get)
                .conditional()
                .query::<ReadQuery>()
                .gives::<Map<String, Value>>()
                .also(304),
            op::put(document, TAG, "Create or replace a document", COLLECTION, put)
                .conditional()
                .edits_document()
                .query::<EditQuery>()
                .takes::<Map<String, Value>>()
                .gives::<WriteResult>()
                .also(201)
                .also(202),
            op::patch(document, TAG, "Patch a document", COLLECTION, patch)
                .conditional()
                .edits_document()
                .query::<EditQuery>()
                .takes_as::<Map<String, Value>>(MERGE_PATCH)
                .takes_as::<JsonPatch>(JSON_PATCH)
                .takes_as::<Increment>(INCREMENT)
                .gives::<WriteResult>()
                .also(201)
                .also(202),
            op::delete(document, TAG, "Delete a document", COLLECTION, delete)
                .conditional()
                .edits_document()
                .query::<EditQuery>()
                .gives::<WriteResult>()
                .also(202),
        ]);
    }
    operations
}

/// The permissions that open the feed. The feed also checks access to each collection.
const READS: Needs = Needs::OneOf(&[Permission::ReadDocuments, Permission::ManageCluster]);

/// Describes the body of a JSON Patch.
struct JsonPatch;

impl JsonSchema for JsonPatch {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "JsonPatch".into()
    }

    /// Uses `unevaluatedItems`. With `items`, which means the same here, openapi-python-client generates a PATCH that
    /// fails for every media type.
    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "array", "unevaluatedItems": {"type": "object"}})
    }
}

pub(super) async fn put(State(api): State<Shared>, request: Request) -> Result<Response, ApiError> {
    edit(&api, request, async |api, headers, body| Ok(Edit::Put(body::json(api, headers, body).await?))).await
}

pub(super) async fn patch(State(api): State<Shared>, request: Request) -> Result<Response, ApiError> {
    edit(&api, request, async |api, headers, body| {
        let format = PatchFormat::from_content_type(headers).ok_or(RequestError::PatchType)?;
        format.edit(body::json(api, headers, body).await?)
    })
    .await
}

pub(super) async fn delete(State(api): State<Shared>, request: Request) -> Result<Response, ApiError> {
    edit(&api, request, async |_, _, _| Ok(Edit::Delete)).await
}

pub(super) async fn get(
    State(api): State<Shared>,
    Extension(by): Extension<Access>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    match resource(uri.path())? {
        Resource::Document(id) => read(&api, &by, id, &uri, &headers).await,
        Resource::History(id) => history::get(&api, id, &uri).await,
    }
}

/// Serves a PUT, PATCH or DELETE. `read_edit` turns the body into the edit, once the request head has proved valid.
async fn edit(
    api: &Api,
    request: Request,
    read_edit: impl AsyncFnOnce(&Api, &HeaderMap, Body) -> Result<Edit, ApiError>,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let Resource::Document(document) = resource(parts.uri.path())? else {
        return Err(ApiError::HistoryIsReadOnly);
    };
    // Refusing another zone's document now spares the client the upload of its body.
    api.documents.holdings().ensure_scope(document.scope()).await?;

    let key = idempotency::key(&parts.headers)?;
    let query: EditQuery = query::parse(&parts.uri)?;
    let deadline = deadline(&parts.method, &query)?;
    // Only an explicit time to live is part of the idempotency key, because a default may change between two attempts.
    let key = key.map(|key| if let Deadline::Given(ttl) = deadline { key.with_ttl(ttl) } else { key });
    let (replicas, timeout) = durability(&query)?;
    let base = etag::base(&parts.headers, query.require_base)?;
    let precondition = etag::precondition(&parts.headers)?;
    #[cfg(feature = "planted")]
    let precondition = plant_unchecked_condition(api, &parts.method, precondition);

    let edit = read_edit(api, &parts.headers, body).await?;
    if query.recreate && !matches!(edit, Edit::MergePatch(_) | Edit::Increment { .. }) {
        return Err(RequestError::BadQuery("only a merge patch or an increment takes `recreate`".to_owned()).into());
    }

    let request = EditRequest { document, edit, precondition, replicas, timeout };
    let Some(access) = parts.extensions.get::<Access>() else { return Err(ApiError::Unauthorized) };
    let options = WriteOptions { deadline, key, recreates: query.recreate, ..WriteOptions::default() };
    let based = submit(api, access, base, request, options).await?;

    let edited = based.written.edited;
    Ok((status(&edited), [(header::ETAG, etag::header(edited.etag))], axum::Json(write_result(based))).into_response())
}

/// Writes one document, for a request of its own or for a [batch](super::batch).
///
/// As an `async fn`, it would keep a second copy of its arguments in the future of each request.
pub(super) fn submit(
    api: &Api,
    by: &Access,
    base: Option<BaseVersion>,
    request: EditRequest,
    options: WriteOptions<'_>,
) -> impl Future<Output = Result<BasedWritten, ApiError>> {
    let without_base = |written| BasedWritten { written, next_base: None };
    let write = match base {
        Some(base) => Box::pin(api.documents.write_on(by, base, request, options)).left_future(),
        None => api.documents.write(by, request, options).map_ok(without_base).right_future(),
    };
    write.err_into()
}

#[cfg(feature = "planted")]
fn plant_unchecked_condition(api: &Api, method: &Method, precondition: Precondition) -> Precondition {
    let is_planted = method == Method::PATCH && api.accounts.has(knot_node::hooks::Defect::ConditionUnchecked);
    if is_planted { Precondition::default() } else { precondition }
}

/// What a single write does to the document's deadline, by its parameters `ttl` and `initial_ttl`.
fn deadline(method: &Method, query: &EditQuery) -> Result<Deadline, ApiError> {
    if method == Method::DELETE && (query.ttl.is_some() || query.initial_ttl.is_some()) {
        return Err(RequestError::BadQuery("a delete takes no `ttl`".to_owned()).into());
    }

    let Some(initial_ttl) = query.initial_ttl.as_deref() else {
        return ttl(query.ttl.as_deref(), method == Method::PUT);
    };
    if query.ttl.is_some() {
        return Err(RequestError::BadQuery("`ttl` cannot be combined with `initial_ttl`".to_owned()).into());
    }
    match parse_ttl(initial_ttl) {
        Ok(initial) => Ok(Deadline::Given(initial.map_or(Ttl::Keep, Ttl::IfNew))),
        Err(why) => Err(RequestError::BadQuery(format!("`initial_ttl` is not valid: {why}")).into()),
    }
}

/// What a write does to the deadline. `requested` is its parameter `ttl`.
pub(super) fn ttl(requested: Option<&str>, replaces: bool) -> Result<Deadline, ApiError> {
    match requested.map(parse_ttl) {
        None => Ok(if replaces { Deadline::Replaced } else { Deadline::Kept }),
        Some(Ok(ttl)) => Ok(Deadline::Given(ttl.map_or(Ttl::Forever, Ttl::For))),
        Some(Err(why)) => Err(RequestError::BadQuery(format!("`ttl` is not valid: {why}")).into()),
    }
}

/// Returns how many peers must store a write, and how long the response waits for them.
pub(super) fn durability(query: &EditQuery) -> Result<(usize, Duration), ApiError> {
    let replicas = query.w.unwrap_or(0);
    if replicas > MEMBERS_MAX {
        return Err(RequestError::BadQuery(format!("w must be at most {MEMBERS_MAX}")).into());
    }

    let timeout = query.timeout.map_or(REPLICAS_TIMEOUT_DEFAULT, Duration::from_millis);
    if timeout > REPLICAS_TIMEOUT_MAX {
        return Err(
            RequestError::BadQuery(format!("timeout must be at most {} ms", REPLICAS_TIMEOUT_MAX.as_millis())).into()
        );
    }
    Ok((replicas, timeout))
}

/// The status of a successful write. 202 means that fewer peers than requested have confirmed it in time.
pub(super) fn status(edited: &Edited) -> StatusCode {
    if !edited.replicated {
        StatusCode::ACCEPTED
    } else if edited.created {
        StatusCode::CREATED
    } else {
        StatusCode::OK
    }
}

/// The body of the response to a successful write.
pub(super) fn write_result(BasedWritten { written, next_base }: BasedWritten) -> WriteResult {
    let Written { edited, total } = written;
    build!(WriteResult {
        etag: edited.etag.to_string(),
        created: edited.created,
        changed: edited.changed,
        held_by: edited.held_by,
        total,
        base: next_base.map(|base| base.to_string()),
    })
}

async fn read(api: &Api, by: &Access, id: DocumentId, uri: &Uri, headers: &HeaderMap) -> Result<Response, ApiError> {
    let ReadQuery { conflicts, at, .. } = query::parse(uri)?;
    api.documents.holdings().ensure_document(&id, false).await?;
    if let Some(at) = at {
        if conflicts {
            return Err(RequestError::BadQuery("`conflicts` cannot be combined with `at`".to_owned()).into());
        }
        return read_version(api, by, id, &at).await;
    }

    // Try to answer with 304 before the document is loaded.
    let condition = etag::precondition(headers)?;
    if condition.if_none_match.is_some()
        && let Some(current) = current_etag(api, &id).await?
    {
        ensure_matches(&condition, current)?;
        if let Some(response) = not_modified(&condition, current) {
            return with_time_left(api, id, response).await;
        }
    }

    let answer = if conflicts { read_with_conflicts(api, &id).await? } else { read_value(api, &id).await? };
    let CurrentVersion { etag: current, may_expire, body } = match answer {
        Err(ReadError::NotFound) if condition.if_match.is_some() => {
            return Err(ApiError::Edit(knot_engine::EditError::Precondition { current: None }));
        }
        answer => answer?,
    };

    ensure_matches(&condition, current)?;
    let response = not_modified(&condition, current)
        .unwrap_or_else(|| ([(header::ETAG, etag::header(current))], body).into_response());
    if may_expire { with_time_left(api, id, response).await } else { Ok(response) }
}

/// A document that has been read, before the request's preconditions are checked.
struct CurrentVersion {
    etag: Etag,
    /// False if the document is known to have no deadline, which saves a query of the engine.
    may_expire: bool,
    body: Response,
}

async fn read_value(api: &Api, id: &DocumentId) -> Result<Result<CurrentVersion, ReadError>, Stopped> {
    let document = api.handle.read_json(id.clone()).await?;
    Ok(document.map(|document| CurrentVersion {
        etag: document.etag,
        may_expire: document.may_expire,
        body: list::json_response(document.json.into()),
    }))
}

async fn read_with_conflicts(api: &Api, id: &DocumentId) -> Result<Result<CurrentVersion, ReadError>, Stopped> {
    let view = api.handle.read(id.clone(), true).await?;
    Ok(view.map(|view| {
        let conflicts = view.conflicts.into_iter().map(field_conflict).collect();
        let body = axum::Json(ConflictView::new(view.value, conflicts, view.summary.revived)).into_response();
        CurrentVersion { etag: view.summary.etag, may_expire: true, body }
    }))
}

/// Reads the earlier version that `?at=` names.
async fn read_version(api: &Api, by: &Access, id: DocumentId, at: &str) -> Result<Response, ApiError> {
    let view = version(api, by, &id, at).await?;
    if view.deleted {
        return Err(ApiError::VersionDeleted);
    }
    Ok(axum::Json(view.value).into_response())
}

/// Adds [`EXPIRES_HEADER`] if the document has a deadline. A 304 needs it too, because a cache keeps each stored header
/// that the 304 does not replace.
async fn with_time_left(api: &Api, id: DocumentId, mut response: Response) -> Result<Response, ApiError> {
    if let Some(left) = api.handle.query(move |engine, now| engine.expires_in(&id, now)).await? {
        let seconds = left.as_secs() + u64::from(left.subsec_nanos() > 0);
        response.headers_mut().insert(EXPIRES_HEADER, seconds.into());
    }
    Ok(response)
}

/// Reads the version that `at` names, for a caller that may read the document.
pub async fn version(api: &Api, by: &Access, id: &DocumentId, at: &str) -> Result<VersionView, ApiError> {
    let heads = heads(api, id, at).await?;
    let view = api.handle.version(id.clone(), heads.clone()).await??;
    check_version(&api.handle, by, id, &heads).await?;
    Ok(view)
}

/// Resolves comma-separated change hashes or prefixes.
async fn heads(api: &Api, id: &DocumentId, at: &str) -> Result<Vec<ChangeHash>, ApiError> {
    const INVALID: RequestError =
        RequestError::BadAt("a version must be a change hash, or a prefix of at least four digits");
    const AMBIGUOUS: RequestError =
        RequestError::BadAt("the hash prefix matches several changes: send a longer prefix");

    let names: Vec<String> = at.split(',').map(|name| name.trim().to_ascii_lowercase()).collect();
    if names.len() > CHANGE_DEPS_MAX || !names.iter().all(|name| is_hash_prefix(name)) {
        return Err(INVALID.into());
    }

    // Only prefixes need the history.
    if let Ok(heads) = names.iter().map(|name| name.parse()).collect::<Result<Vec<ChangeHash>, _>>() {
        return Ok(heads);
    }

    let history = api.handle.history(id.clone()).await??;
    let mut heads = Vec::new();
    for name in &names {
        let mut matching = history.iter().filter(|change| change.hash.starts_with(name));
        let change = matching.next().ok_or(ReadError::NoVersion)?;
        if matching.next().is_some() {
            return Err(AMBIGUOUS.into());
        }
        heads.push(change.hash.parse::<ChangeHash>().map_err(|_| INVALID)?);
    }
    Ok(heads)
}

fn is_hash_prefix(text: &str) -> bool {
    text.len() >= 4 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Reads the ETag from the index, without loading the document. A deleted document has none.
async fn current_etag(api: &Api, id: &DocumentId) -> Result<Option<Etag>, ApiError> {
    let id = id.clone();
    let summary = api.handle.summary(id).await?;
    Ok(summary.filter(|summary| !summary.deleted).map(|summary| summary.etag))
}

/// Checks `If-Match`, which takes precedence over `If-None-Match`.
fn ensure_matches(condition: &Precondition, current: Etag) -> Result<(), ApiError> {
    let is_other = condition.if_match.as_ref().is_some_and(|tags| !matches(tags, current));
    if is_other { Err(ApiError::PreconditionFailed(current)) } else { Ok(()) }
}

/// The 304 response, if `If-None-Match` names the current version.
fn not_modified(condition: &Precondition, current: Etag) -> Option<Response> {
    let tags = condition.if_none_match.as_ref()?;
    let same = matches(tags, current);
    same.then(|| (StatusCode::NOT_MODIFIED, [(header::ETAG, etag::header(current))]).into_response())
}

/// The kinds of body that a PATCH accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PatchFormat {
    Merge,
    Json,
    Increment,
}

impl PatchFormat {
    fn from_content_type(headers: &HeaderMap) -> Option<Self> {
        let value = headers.get(header::CONTENT_TYPE).map(HeaderValue::to_str)?.ok()?;
        let essence = value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        match essence.as_str() {
            MERGE_PATCH => Some(Self::Merge),
            JSON_PATCH => Some(Self::Json),
            INCREMENT => Some(Self::Increment),
            _ => None,
        }
    }

    /// Interprets a request body in this format.
    pub(super) fn edit(self, value: Value) -> Result<Edit, ApiError> {
        const BAD_INCREMENT: RequestError =
            RequestError::BadBody("send {\"pointer\": \"/visits\", \"by\": 1}, with an integer");
        match self {
            Self::Merge => Ok(Edit::MergePatch(value)),
            Self::Json => Ok(Edit::JsonPatch(value)),
            Self::Increment => {
                let Increment { pointer, by, .. } = serde_json::from_value(value).map_err(|_| BAD_INCREMENT)?;
                Ok(Edit::Increment { pointer, by })
            }
        }
    }
}
