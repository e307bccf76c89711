//! Predicts the outcomes of a bulk write without storing anything, by applying each edit to a scratch copy.
//!
//! A *record* is here one item of the bulk input. Later records see the predicted results of earlier ones. A *large*
//! value needs several changes, so its creation can be interrupted, and a repeated request then continues it.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use knot_api::ExactValue;
use knot_engine::documents::{
    ACTOR_BYTES, Actor, AutomergeDocument, Document, DocumentId, Edit, Ttl, apply_merge_patch,
};
use knot_engine::transfer::Scan;
use knot_engine::{DocumentView, EditError, EditRequest, Edited, Etag, ReadError, Wall};
use knot_formats::size::check_document;
use knot_node::handle::{GroupOutcomes, Handle, ServerEngine, Stopped};
use serde_json::Value;

use super::large;
use super::rules::Growth;
use crate::accounts::Area;

/// The most documents that are read concurrently.
const READS_MAX: usize = 16;
const REMEMBERED_BYTES_MAX: usize = 32 << 20;
/// The cost of a remembered document, beside its key and value.
const ENTRY_BYTES: usize = 128;
/// Stands for the etag of a predicted state, which is unknown.
const NO_ETAG: Etag = Etag([0; 16]);

/// The documents as the earlier records of a request would leave them.
#[derive(Debug, Default)]
pub struct DryRun {
    /// Each value is JSON text, which is smaller than a tree. `None` stands for a deleted document.
    written: BTreeMap<DocumentId, Option<String>>,
    bytes: usize,
    /// Whether a document did not fit into `written`.
    is_full: bool,
    /// What the records would add under each quota.
    pub(super) growth: BTreeMap<Area, Growth>,
}

/// A document as an edit finds it.
enum DocumentState {
    Absent,
    Deleted,
    Live(Value),
}

/// What the store says about one request, regardless of the earlier records of the dry run.
struct Lookup {
    state: Result<DocumentState, EditError>,
    /// Whether the request [continues](large::continues) an interrupted creation of the stored document.
    continues_creation: bool,
}

impl DryRun {
    /// The outcomes that the requests would have, in order.
    pub(super) async fn predict(&mut self, handle: &Handle, requests: Vec<EditRequest>, ttl: Ttl) -> GroupOutcomes {
        let read = |request: EditRequest| async move {
            let permit = handle.value_permit().await?;
            let stored = handle.read(request.document.clone(), false).await?;
            large::continues(handle, &request, &stored).await.map(|continues| (request, stored, continues, permit))
        };
        let mut reads = stream::iter(requests).map(read).buffered(READS_MAX);

        let mut outcomes = Vec::new();
        while let Some(read) = reads.next().await {
            let (request, stored, continues, _permit) = read?;
            // A damaged document fails a read, but some requests may replace it.
            let remains = match stored {
                Err(ReadError::Unreadable) => replaceable_remains(handle, &request).await?,
                _ => None,
            };
            let moves_deadline = self.moves_deadline(handle, &request, &stored, ttl).await?;

            let state = match remains {
                Some(state) => Ok(state),
                None => DocumentState::from_read(stored),
            };
            let lookup = continues.map(|continues_creation| Lookup { state, continues_creation });
            outcomes.push(lookup.and_then(|lookup| self.on_request(request, lookup, moves_deadline)));
        }
        Ok(outcomes)
    }

    /// The etag and JSON of a document that an earlier record would have written.
    pub(super) fn read(&self, id: &DocumentId) -> Option<Result<(Etag, Bytes), ReadError>> {
        Some(match self.written.get(id)? {
            Some(text) => Ok((NO_ETAG, text.clone().into())),
            None => Err(ReadError::Gone { etag: NO_ETAG }),
        })
    }

    /// A warning for the user, if the predictions may be wrong.
    pub fn warning(&self) -> Option<String> {
        let mebibytes = REMEMBERED_BYTES_MAX >> 20;
        self.is_full.then(|| format!("the dry run remembers {mebibytes} MiB of documents: beyond that, it may miscount records that repeat a key"))
    }

    /// Whether the request changes the document's deadline, which counts as a change even if the value stays.
    async fn moves_deadline(
        &self,
        handle: &Handle,
        request: &EditRequest,
        stored: &Result<DocumentView, ReadError>,
        ttl: Ttl,
    ) -> Result<bool, Stopped> {
        if request.edit == Edit::Delete {
            return Ok(false);
        }

        // `Never` is a change only if there is a stored deadline to remove, and no earlier record has removed it.
        if matches!(ttl, Ttl::Never) && stored.is_ok() && !self.written.contains_key(&request.document) {
            let id = request.document.clone();
            return handle.query(move |engine, now| engine.expires_in(&id, now).is_some()).await;
        }

        // These two always count as a change.
        Ok(matches!(ttl, Ttl::For(_) | Ttl::Forever))
    }

    /// Predicts one request, and remembers its result for later requests of the same document.
    fn on_request(&mut self, request: EditRequest, lookup: Lookup, moves_deadline: bool) -> Result<Edited, EditError> {
        let before = match self.written.get(&request.document) {
            Some(Some(text)) => {
                DocumentState::Live(ExactValue::parse(text.as_bytes()).map_err(|_| EditError::Unreadable)?)
            }
            Some(None) => DocumentState::Deleted,
            None => lookup.state?,
        };
        let continues_creation = lookup.continues_creation && !self.written.contains_key(&request.document);

        let mut edited = apply(&request, &before, continues_creation)?;
        edited.changed |= moves_deadline;
        if edited.changed {
            let after = value_after(&request.edit, &before).map(|value| value.to_string());
            self.remember(request.document, after);
        }
        Ok(edited)
    }

    fn remember(&mut self, id: DocumentId, text: Option<String>) {
        let bytes = |text: &Option<String>| ENTRY_BYTES + id.key().len() + text.as_ref().map_or(0, String::len);
        self.bytes -= self.written.remove(&id).as_ref().map_or(0, bytes);
        if self.bytes + bytes(&text) > REMEMBERED_BYTES_MAX {
            self.is_full = true;
        } else {
            self.bytes += bytes(&text);
            self.written.insert(id, text);
        }
    }
}

impl DocumentState {
    fn from_read(stored: Result<DocumentView, ReadError>) -> Result<Self, EditError> {
        let missing = if matches!(stored, Err(ReadError::Gone { .. })) { Self::Deleted } else { Self::Absent };
        Ok(large::live(stored)?.map_or(missing, |view| Self::Live(view.value)))
    }
}

/// What is left of a damaged document that has lost changes, if the engine lets this request replace it.
async fn replaceable_remains(handle: &Handle, request: &EditRequest) -> Result<Option<DocumentState>, Stopped> {
    let request = request.clone();
    let find = move |engine: &ServerEngine, _| engine.replaces_loss(&request).then(|| engine.stored(&request.document));
    let Some(stored) = handle.query(find).await? else { return Ok(None) };

    let read = move |scan: Scan<'_>| stored.is_live().then(|| stored.intact_value::<AutomergeDocument>(scan));
    Ok(Some(handle.with_scan(read).await?.flatten().map_or(DocumentState::Absent, DocumentState::Live)))
}

/// What the engine would answer to the request, for a document in the state `before`.
fn apply(request: &EditRequest, before: &DocumentState, continues_creation: bool) -> Result<Edited, EditError> {
    let held = match (before, &request.edit) {
        (DocumentState::Live(value), _) => Some(value),
        (DocumentState::Deleted, Edit::MergePatch(_)) => return Err(EditError::Gone),
        (DocumentState::Absent | DocumentState::Deleted, _) => None,
    };
    if request.precondition.if_none_match.is_some() && held.is_some() && !continues_creation {
        return Err(EditError::Precondition { current: Some(NO_ETAG) });
    }

    let changed = if large::is_large_edit(&request.edit) || held.is_some_and(large::is_large) {
        // A large value may not fit into one change of a scratch copy, so compare the values instead.
        let after = value_after(&request.edit, before);
        let changed = after.as_ref() != held;
        if changed && let Some(after) = &after {
            check_document(after)?;
        }
        changed
    } else {
        changes_scratch_copy(request, held)?
    };
    Ok(Edited { etag: NO_ETAG, created: held.is_none() && changed, changed, held_by: 0, replicated: true })
}

/// Whether the engine's own code creates a change for the request, in a new document with the value `held`.
fn changes_scratch_copy(request: &EditRequest, held: Option<&Value>) -> Result<bool, EditError> {
    let mut scratch = AutomergeDocument::new(&request.document);
    let actor = Actor(vec![0; ACTOR_BYTES].into());
    if let Some(value) = held {
        let starts_empty = true;
        scratch.edit(&actor, &Edit::Put(value.clone()), starts_empty, Wall(0))?;
    }
    Ok(scratch.edit(&actor, &request.edit, held.is_none(), Wall(0))?.is_some())
}

/// The value after a bulk edit, which is a PUT, a merge patch or a delete.
fn value_after(edit: &Edit, before: &DocumentState) -> Option<Value> {
    match edit {
        Edit::Put(value) => Some(value.clone()),
        Edit::MergePatch(patch) => {
            let mut value = if let DocumentState::Live(value) = before { value.clone() } else { Value::Null };
            apply_merge_patch(&mut value, patch);
            Some(value)
        }
        Edit::JsonPatch(_) | Edit::Increment { .. } | Edit::Delete => None,
    }
}
