//! Writes values that exceed one change, for restores, imports and applied edits.
//!
//! Patches can grow a document to 16 MiB, but a change holds about 1 MiB. If the engine refuses an edit as too large,
//! `write()` reaches the same value by a series of JSON Patches. Each requires the etag of the one before, so success
//! means that the document had exactly that value. The series starts from whatever the document holds, so repeating an
//! interrupted write continues it.
//!
//! A *create-only* write, with `If-None-Match: *`, must still continue its own interrupted creation. `is_interrupted`
//! recognises one by its value, its history and the idempotency key of its first change. A flag in the document would
//! not do: if the write is repeated on a server that lacks the first attempt, the merge would bring that attempt's flag
//! back.

mod plan;

use std::collections::BTreeMap;
use std::panic::catch_unwind;

use knot_engine::documents::{
    Actor, AutomergeDocument, Document, DocumentId, Edit, EditRefused, IDEMPOTENCY_KEYS_KEPT, IdempotencyKey,
    apply_merge_patch,
};
use knot_engine::{
    DocumentView, EditError, EditOptions, EditRequest, Edited, Etag, EtagMatch, HistoryEntry, Precondition, ReadError,
    Wall,
};
use knot_formats::size::check_document;
use knot_node::handle::{Handle, ServerEngine, Stopped};
use serde_json::{Value, json};

use self::plan::{Plan, fits_one_step};
use crate::records::condition::{if_absent, if_unchanged};

/// How often a write starts over on a document that other writers keep changing.
const ATTEMPTS_MAX: usize = 8;
/// Interrupted creations on this many servers that had not synced are still recognised as one.
const CONCURRENT_ATTEMPTS_MAX: u32 = 4;

/// Like [`Handle::edit_with`], for a PUT or merge patch of any size. After an error, a part may have been written.
pub(super) async fn write(
    handle: &Handle,
    options: EditOptions,
    request: EditRequest,
) -> Result<Result<Edited, EditError>, Stopped> {
    let is_create = request.precondition.if_none_match.is_some();
    match handle.edit_with(request.clone(), options.clone()).await? {
        Err(EditError::Refused(EditRefused::TooLarge)) if request.edit != Edit::Delete => {}
        // The existing document may be an interrupted attempt of this very write.
        Err(EditError::Precondition { .. }) if is_create => {}
        outcome => return Ok(outcome),
    }

    let mut created = false;
    for _ in 0..ATTEMPTS_MAX {
        let stored = handle.read(request.document.clone(), false).await?;
        let may_continue = match continues(handle, &request, &stored).await? {
            Ok(may_continue) => may_continue,
            Err(error) => return Ok(Err(error)),
        };
        let (current, target) = match resolve(&request, stored, may_continue) {
            Ok(resolved) => resolved,
            Err(error) => return Ok(Err(error)),
        };

        let steps = Steps { handle, options: &options, request: &request };
        match steps.run(current, &target, &mut created).await? {
            Err(EditError::Precondition { .. }) => {}
            outcome => return Ok(outcome),
        }
    }
    Ok(Err(EditError::Busy))
}

/// The value that the engine's own code gives for an edit, on a copy of a document of any size.
pub(super) fn edit_copy(id: &DocumentId, held: Option<&Value>, edit: &Edit) -> Result<Value, EditError> {
    let apply = || {
        let mut copy = AutomergeDocument::new(id);
        let actor = Actor(vec![0; 24].into());
        if let Some((first, mut plan)) = held.map(Plan::creation) {
            copy.edit(&actor, &Edit::Put(first), true, Wall(0))?;
            while !plan.is_done() {
                copy.edit(&actor, &Edit::JsonPatch(plan.next_step()), false, Wall(0))?;
            }
        }

        copy.edit(&actor, edit, held.is_none(), Wall(0))?;
        Ok(copy.value())
    };
    // The engine treats a panic of an edit in the same way.
    catch_unwind(apply).unwrap_or(Err(EditError::Unreadable))
}

/// Whether writing the value may take several changes.
pub fn is_large(value: &Value) -> bool {
    !fits_one_step(value)
}

pub(super) fn is_large_edit(edit: &Edit) -> bool {
    matches!(edit, Edit::Put(value) | Edit::MergePatch(value) if is_large(value))
}

/// Whether a create-only request continues the creation of the stored document.
pub(super) async fn continues(
    handle: &Handle,
    request: &EditRequest,
    stored: &Result<DocumentView, ReadError>,
) -> Result<Result<bool, EditError>, Stopped> {
    match (stored, &request.edit, &request.precondition.if_none_match) {
        (Ok(view), Edit::Put(target), Some(EtagMatch::Any)) => is_interrupted(handle, view, target).await,
        _ => Ok(Ok(false)),
    }
}

/// Whether the document is what an interrupted creation of `target` has left, and nobody has edited it since.
pub(super) async fn is_interrupted(
    handle: &Handle,
    DocumentView { summary, value, .. }: &DocumentView,
    target: &Value,
) -> Result<Result<bool, EditError>, Stopped> {
    if !is_large(target) {
        return Ok(Ok(false));
    }
    let Some((steps, _)) = Plan::resume(value, target) else {
        return Ok(Ok(false));
    };

    // The same value results if a user has removed the end of the complete document, but from more changes.
    let first = summary.changes.saturating_sub(steps * CONCURRENT_ATTEMPTS_MAX + 1);
    let Ok(history) = handle.history_part(summary.id.clone(), first..summary.changes).await? else {
        return Ok(Err(EditError::Busy));
    };
    let Some(creation) = creation_within(&history, steps) else { return Ok(Ok(false)) };

    // It also results from the complete write of a shorter value, whose creation has another key.
    let (first_value, _) = Plan::creation(target);
    let retry = only_if_retried(EditRequest::new(summary.id.clone(), Edit::Put(first_value)));
    let options = EditOptions::default().with_key(creation_key(target, creation.deps.clone()));
    Ok(match handle.edit_with(retry, options).await? {
        Ok(_) => Ok(true),
        Err(EditError::Precondition { .. }) => Ok(false),
        Err(error) => Err(error),
    })
}

/// Turns a request into one that writes nothing, and succeeds only if the document knows its idempotency key.
///
/// The engine answers a retry before it checks the precondition, and this precondition never holds.
pub(super) fn only_if_retried(request: EditRequest) -> EditRequest {
    let precondition = Precondition { if_match: Some(EtagMatch::OneOf(Vec::new())), if_none_match: None };
    EditRequest { precondition, ..request }
}

/// The change that created the document, if no chain of edits from there to the end of the history exceeds `edits`.
fn creation_within(history: &[HistoryEntry], edits: u32) -> Option<&HistoryEntry> {
    // For each change, the longest chain of edits that leads to it from a delete or from the document's beginning.
    let mut lengths = BTreeMap::new();
    let mut heads = BTreeMap::new();
    let mut creation = None;
    for entry @ HistoryEntry { hash, deps, kind, .. } in history {
        // A chain that begins before this part of the history counts as too long.
        let before = deps.iter().map(|dep| lengths.get(dep).copied().unwrap_or(u32::MAX)).max().unwrap_or(0);
        let length = if *kind == "delete" { 0 } else { before.saturating_add(1) };

        heads.retain(|head, _| !deps.contains(*head));
        heads.insert(hash, length);
        lengths.insert(hash, length);
        if length == 1 {
            creation = Some(entry);
        }
    }

    if heads.values().all(|length| *length <= edits) { creation } else { None }
}

/// Names the creation of `target` after the deletes with these hashes.
fn creation_key(target: &Value, mut deletes: Vec<String>) -> IdempotencyKey {
    deletes.sort_unstable();
    IdempotencyKey::shared(format!("{} {target}", deletes.join(",")).as_bytes())
}

/// The document if it exists, or the error with which a failed read ends an edit.
pub(super) fn live(stored: Result<DocumentView, ReadError>) -> Result<Option<DocumentView>, EditError> {
    match stored {
        Ok(view) => Ok(Some(view)),
        Err(ReadError::NotFound | ReadError::Gone { .. }) => Ok(None),
        Err(ReadError::Busy) => Err(EditError::Busy),
        Err(_) => Err(EditError::Unreadable),
    }
}

/// Checks the request against the stored document. Returns that document, and the valid value to give it.
fn resolve(
    request: &EditRequest,
    stored: Result<DocumentView, ReadError>,
    may_continue: bool,
) -> Result<(Option<DocumentView>, Value), EditError> {
    if matches!((&stored, &request.edit), (Err(ReadError::Gone { .. }), Edit::MergePatch(_))) {
        return Err(EditError::Gone);
    }
    let current = live(stored)?;
    let etag = current.as_ref().map(|view| view.summary.etag);
    let held = current.as_ref().map(|view| &view.value);

    let holds = |wanted: &EtagMatch| etag.is_some_and(|etag| matches(wanted, etag));
    let Precondition { if_match, if_none_match } = &request.precondition;
    let fails_if_match = if_match.as_ref().is_some_and(|wanted| !holds(wanted));
    let fails_if_none_match = if_none_match.as_ref().is_some_and(holds) && !may_continue;
    if fails_if_match || fails_if_none_match {
        return Err(EditError::Precondition { current: etag });
    }

    let target = match &request.edit {
        Edit::Put(value) => value.clone(),
        Edit::MergePatch(patch) => {
            let mut target = held.cloned().unwrap_or_default();
            apply_merge_patch(&mut target, patch);
            target
        }
        Edit::JsonPatch(_) | Edit::Increment { .. } | Edit::Delete => return Err(EditRefused::TooLarge.into()),
    };
    if held != Some(&target) {
        check_document(&target)?;
    }
    Ok((current, target))
}

/// One attempt to write a request as a series of changes.
struct Steps<'a> {
    handle: &'a Handle,
    options: &'a EditOptions,
    request: &'a EditRequest,
}

impl Steps<'_> {
    /// Turns `current` into `target`, and sets `created` if that creates the document.
    ///
    /// Fails with [`EditError::Precondition`] if another write comes between two steps.
    async fn run(
        &self,
        current: Option<DocumentView>,
        target: &Value,
        created: &mut bool,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        let id = &self.request.document;
        let (mut etag, mut plan) = match current {
            Some(DocumentView { summary, value, .. }) => {
                // Steps that follow the same plan leave a value that can be recognised again.
                let resumed = Plan::resume(&value, target).map(|(_, plan)| plan);
                (summary.etag, resumed.unwrap_or_else(|| Plan::new(&value, target)))
            }
            None => {
                let (first, plan) = Plan::creation(target);
                match self.create(first, target).await? {
                    Ok(edited) => {
                        *created = true;
                        (edited.etag, plan)
                    }
                    Err(error) => return Ok(Err(error)),
                }
            }
        };

        loop {
            let mut step = conditional(id, Edit::JsonPatch(plan.next_step()), Some(etag));
            if plan.is_done() {
                // A server that holds the last change holds all.
                step.replicas = self.request.replicas;
                step.timeout = self.request.timeout;
            }
            match self.step(step).await? {
                Ok(edited) if !plan.is_done() => etag = edited.etag,
                outcome => return Ok(outcome.map(|edited| Edited { created: *created, ..edited })),
            }
        }
    }

    async fn edit_once(&self, request: EditRequest, key: IdempotencyKey) -> Result<Result<Edited, EditError>, Stopped> {
        let mut options = self.options.clone();
        options.key = Some(key);
        self.handle.edit_with(request, options).await
    }

    /// Writes the value with which a new document begins.
    async fn create(&self, first: Value, target: &Value) -> Result<Result<Edited, EditError>, Stopped> {
        let id = self.request.document.clone();
        let request = conditional(&id, Edit::Put(first), None);
        let heads =
            move |engine: &ServerEngine, _| engine.stored(&id).heads().iter().map(ToString::to_string).collect();
        let key = creation_key(target, self.handle.query(heads).await?);

        Ok(match self.edit_once(request, key).await? {
            // An equal write has come first.
            Ok(Edited { changed: false, etag, .. }) => Err(EditError::Precondition { current: Some(etag) }),
            outcome => outcome,
        })
    }

    /// Writes one step, under an idempotency key that depends only on its patch.
    ///
    /// An interrupted write may be repeated by any user, on a server that lacks its steps. Equal keys make the elements
    /// that both insert the same elements, instead of two copies.
    async fn step(&self, request: EditRequest) -> Result<Result<Edited, EditError>, Stopped> {
        let patch = match &request.edit {
            Edit::JsonPatch(patch) if *patch != json!([]) => blake3::hash(patch.to_string().as_bytes()),
            // The values were equal, so only the precondition and the wait for replicas are left.
            Edit::JsonPatch(_) | Edit::Put(_) | Edit::MergePatch(_) | Edit::Increment { .. } | Edit::Delete => {
                return self.handle.edit_with(request, self.options.clone()).await;
            }
        };

        let mut earlier = 0;
        loop {
            let key = IdempotencyKey::shared(format!("{earlier} {patch}").as_bytes());
            match self.edit_once(request.clone(), key).await? {
                // An earlier write has used this key for an equal patch. Every server tries the same keys in turn.
                Ok(Edited { changed: false, .. }) if earlier < IDEMPOTENCY_KEYS_KEPT => earlier += 1,
                outcome => return Ok(outcome),
            }
        }
    }
}

/// Whether the etag of an existing document meets a condition.
pub fn matches(tags: &EtagMatch, etag: Etag) -> bool {
    match tags {
        EtagMatch::Any => true,
        EtagMatch::OneOf(tags) => tags.contains(&etag),
    }
}

/// A request that requires this etag, or else that the document does not exist.
pub(super) fn conditional(id: &DocumentId, edit: Edit, etag: Option<Etag>) -> EditRequest {
    let precondition = etag.map_or_else(if_absent, if_unchanged);
    EditRequest { precondition, ..EditRequest::new(id.clone(), edit) }
}
