//! Streams backups and writes restored values.

use std::io;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse, Response};
use knot_api::backup::{RestoreOutcome, RestoreRequest, SavedDocument};
use knot_domain::accounts::{Caller, OWN_COLLECTIONS, Permission, Refusal, Restored};
use knot_domain::backup::{Backup, BackupError};
use knot_domain::collections::{is_settings, parse_ttl};
use knot_domain::documents::error::DocumentError;
use knot_domain::documents::write::{Deadline, Mode, WriteOptions};
use knot_engine::documents::{DocumentId, Edit, Scope, Ttl};
use knot_engine::{EditError, EditRequest};
use knot_formats::size::RESTORES_MAX;
use knot_node::handle::CausalContext;
use knot_node::storage::StorageError;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::body;
use super::cluster::{MANAGE, TAG};
use super::error::ApiError;
use super::operation::{Operation, post};
use super::query::{self, NoQuery};
use super::state::{Api, Shared};

const MEDIA_TYPE: &str = "application/octet-stream";
/// How many chunks of a backup may wait for the client.
const CHUNKS_MAX: usize = 8;
const CHUNK_BYTES_MAX: usize = 256 << 10;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        post("/api/backup", TAG, "Stream a backup of this server", MANAGE, create)
            .needs_every_permission()
            .gives_as::<String>(MEDIA_TYPE),
        post("/api/restore", TAG, "Write saved documents and records", MANAGE, restore)
            .needs_every_permission()
            .takes::<RestoreRequest>()
            .gives::<RestoreOutcome>(),
    ]
}

async fn create(State(api): State<Shared>, Extension(by): Extension<Caller>, uri: Uri) -> Result<Response, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    ensure_allowed(&api, &by)?;

    let backup = Backup::begin(&api.accounts).await.map_err(|error| {
        tracing::warn!(%error, "cannot start a backup");
        let is_busy = matches!(error, BackupError::Storage(StorageError::TooManySnapshots));
        ApiError::NotReady(if is_busy { "too many backups are running" } else { "cannot read this server's data" })
    })?;
    api.accounts.note_about(&by, "backup.create", format!("read all data of {}", api.name), []).await;

    let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX);
    tokio::task::spawn_blocking(move || {
        let mut body = BodyWriter(sender);
        if let Err(error) = backup.write(&mut body, None) {
            tracing::warn!(%error, "a backup ended early");
            let _ = body.0.blocking_send(Err(error));
        }
    });

    let body = Body::from_stream(futures_util::stream::poll_fn(move |context| chunks.poll_recv(context)));
    Ok(([(header::CONTENT_TYPE, MEDIA_TYPE), (header::CACHE_CONTROL, "no-store")], body).into_response())
}

async fn restore(
    State(api): State<Shared>,
    Extension(by): Extension<Caller>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<axum::Json<RestoreOutcome>, ApiError> {
    let NoQuery {} = query::parse(&uri)?;
    let (RestoreRequest { documents, .. }, _permit) = body::large_form(&api, &headers, body).await?;
    ensure_allowed(&api, &by)?;
    if documents.len() > RESTORES_MAX {
        return Err(Refusal::Unfit(format!("more than {RESTORES_MAX} documents")).into());
    }
    // One invalid document refuses the request before anything is written.
    let documents: Vec<CheckedDocument> = documents.into_iter().map(CheckedDocument::new).collect::<Result<_, _>>()?;

    let mut writes = JoinSet::new();
    for document in documents {
        let api = api.clone();
        let by = by.clone();
        let id = document.id.clone();
        let write = async move { (id, restore_document(&api, &by, document).await) };
        writes.spawn(CausalContext::current().scope(write));
    }

    let mut outcome = RestoreOutcome::default();
    let mut last_changed = None;
    for (id, written) in writes.join_all().await {
        match written {
            Ok(Restored::Changed) => {
                outcome.changed += 1;
                last_changed = Some(id);
            }
            Ok(Restored::StillRevoked) => outcome.skipped.push(id.to_string()),
            Ok(_) => {}
            Err(error) => outcome.failed.push(format!("{id}: {error}")),
        }
    }

    if let Some(id) = last_changed {
        let details = format!("restored {id} and {} more", outcome.changed - 1);
        api.accounts.note_about(&by, "backup.restore", details, []).await;
    }
    api.accounts.caught_up().await?;
    Ok(axum::Json(outcome))
}

/// Writes one document by the path that its kind needs: a collection's settings, a record, or application data.
async fn restore_document(api: &Api, by: &Caller, document: CheckedDocument) -> Result<Restored, DocumentError> {
    let CheckedDocument { id, value, ttl } = document;
    let outcome = |changed: bool| if changed { Restored::Changed } else { Restored::Unchanged };

    if is_settings(&id) {
        let changed = api.documents.collections().restore(by, id.key(), value.as_ref()).await?;
        return Ok(outcome(changed));
    }
    if id.collection().starts_with(OWN_COLLECTIONS) {
        return Ok(api.accounts.restore_value(by, id, value).await?);
    }

    // Healing a damaged document is a change for readers, even if the last intact version had this value.
    let queried = id.clone();
    let was_damaged = api.handle.query(move |engine, _| engine.is_damaged(&queried)).await?;

    let options = WriteOptions { mode: Mode::Backup, deadline: Deadline::Given(ttl), ..WriteOptions::default() };
    let request = EditRequest::new(id, value.map_or(Edit::Delete, Edit::Put));
    let changed = match api.documents.write(&api.access(by), request, options).await {
        // The document to delete is absent already.
        Err(DocumentError::Edit(EditError::NotFound | EditError::Gone)) => false,
        written => written?.edited.changed,
    };
    Ok(outcome(changed || was_damaged))
}

/// Requires every permission. Both routes reach password hashes and roles, so any lesser right could be escalated.
fn ensure_allowed(api: &Api, by: &Caller) -> Result<(), Refusal> {
    if api.leaf_role.uplink().is_ok() {
        return Err(Refusal::NoBackupOnLeaf);
    }
    let missing: Vec<Permission> = Permission::ALL.iter().copied().filter(|needed| !by.may(*needed)).collect();
    if missing.is_empty() { Ok(()) } else { Err(Refusal::AboveYou(missing)) }
}

/// A validated document of a restore request.
struct CheckedDocument {
    id: DocumentId,
    /// `None` deletes the document.
    value: Option<Value>,
    ttl: Ttl,
}

impl CheckedDocument {
    fn new(saved: SavedDocument) -> Result<Self, ApiError> {
        let scope = saved.zone.map_or(Scope::Global, |zone| Scope::Zone(zone.into()));
        let id = DocumentId::new(scope, &saved.collection, &saved.key)?;
        if saved.delete == saved.value.is_some() {
            return Err(Refusal::Unfit(format!("{id} needs either `value` or `delete`")).into());
        }

        let ttl = match saved.ttl.as_deref() {
            Some(text) => parse_ttl(text).map_err(|why| Refusal::Invalid { field: "ttl", why })?,
            None => None,
        };
        Ok(Self { id, value: saved.value.map(Value::Object), ttl: ttl.map_or(Ttl::Never, Ttl::For) })
    }
}

/// Passes a backup from its blocking thread to the response body. The connection's write timeout bounds each wait.
struct BodyWriter(mpsc::Sender<Result<Bytes, BackupError>>);

impl io::Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES_MAX)];
        let sent = self.0.blocking_send(Ok(Bytes::copy_from_slice(chunk)));
        sent.map(|()| chunk.len()).map_err(|_| io::Error::other("the client disconnected"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
