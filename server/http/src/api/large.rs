//! Writes values that exceed one change, for restores, imports and applied edits.
//!
//! Patches can grow a document to 16 MiB, but a change holds about 1 MiB. If the engine refuses an edit as too large,
//! [`write()`] reaches the same value by a series of JSON Patches. Each requires the etag of the one before, so success
//! means that the document had exactly that value. The series starts from whatever the document holds, so repeating an
//! interrupted write continues it.

mod plan;

use knot_engine::documents::{DocumentId, Edit, EditRefused, Editor, IdempotencyKey, JSON_NODES_MAX};
use knot_engine::{DocumentView, EditError, EditRequest, Edited, Etag, EtagMatch, Precondition, ReadError};
use knot_node::handle::{Handle, Stopped};
use serde_json::{Map, Value, json};
use tokio::sync::OwnedSemaphorePermit;

pub use self::plan::check_document;
use self::plan::{Plan, fits_one_step};
use super::error::ApiError;
use super::state::Api;

/// Marks a new document until its last step. Without it, a write that spares existing documents could not continue.
const INCOMPLETE: &str = "knot.incomplete";
/// Plans for a document that other writers keep changing.
const ATTEMPTS_MAX: usize = 8;

/// Like [`Handle::edit_by`], for a PUT or merge patch of any size. After an error, a part may have been written.
pub(super) async fn write(
    handle: &Handle,
    editor: Option<Editor>,
    mut request: EditRequest,
) -> Result<Result<Edited, EditError>, Stopped> {
    if let Edit::MergePatch(Value::Object(fields)) = &mut request.edit {
        fields.entry(INCOMPLETE).or_insert(Value::Null);
    }
    let is_create = request.precondition.if_none_match.is_some();
    match handle.edit_by(editor.clone(), request.clone()).await? {
        Err(EditError::Refused(EditRefused::TooLarge)) if request.edit != Edit::Delete => {}
        Err(EditError::Precondition { .. }) if is_create => {}
        outcome => return Ok(outcome),
    }
    let mut created = false;
    for _ in 0..ATTEMPTS_MAX {
        let (current, target) = match resolve(&request, handle.read(request.document.clone(), false).await?) {
            Ok(resolved) => resolved,
            Err(error) => return Ok(Err(error)),
        };
        let steps = Steps { handle, editor: &editor, request: &request };
        match steps.run(current, &target, &mut created).await? {
            Err(EditError::Precondition { .. }) => {}
            outcome => return Ok(outcome),
        }
    }
    Ok(Err(EditError::Busy))
}

/// Whether writing the value may take several changes.
pub(super) fn is_large(value: &Value) -> bool {
    !fits_one_step(value)
}

/// Whether an interrupted write has created this value.
pub(super) fn is_incomplete(value: &Value) -> bool {
    value.get(INCOMPLETE).is_some()
}

/// RFC 7396.
pub(super) fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(changes) = patch else { return patch.clone_into(target) };
    let fields = fields_of(target);
    for (name, change) in changes {
        if change.is_null() {
            fields.remove(name);
        } else {
            merge(fields.entry(name).or_insert(Value::Null), change);
        }
    }
}

/// Replaces any other value with an empty object first.
pub(super) fn fields_of(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    value.as_object_mut().expect("it is an object")
}

/// Waits for the right to hold the JSON text of one large document in memory.
pub(super) async fn upload_permit(api: &Api) -> Result<OwnedSemaphorePermit, ApiError> {
    let permit = tokio::time::timeout(api.limits.body_timeout, api.large_uploads.clone().acquire_owned()).await;
    permit.ok().and_then(Result::ok).ok_or(ApiError::NotReady("too many large documents are being uploaded"))
}

/// Whether a JSON text clearly has more values than a document may. Parsing takes 32 bytes for each `0,`.
pub(crate) fn has_too_many_values(text: &[u8]) -> bool {
    /// For the fields that name the document.
    const ENVELOPE_VALUES: usize = 64;
    let Ok(text) = knot_node::text::decode(text) else { return false };
    let (mut rest, mut values) = (text.as_bytes(), 0);
    while let Some((byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b',' | b'[' | b'{' => values += 1,
            b'"' => {
                while let Some(at) = memchr::memchr2(b'"', b'\\', rest) {
                    let is_end = rest[at] == b'"';
                    rest = rest.get(at + if is_end { 1 } else { 2 }..).unwrap_or_default();
                    if is_end {
                        break;
                    }
                }
            }
            _ => {}
        }
    }
    // An empty object or array counts twice.
    values > 2 * JSON_NODES_MAX + ENVELOPE_VALUES
}

/// Checks the request against the stored document. Returns that document, and the valid value to give it.
fn resolve(
    request: &EditRequest,
    stored: Result<DocumentView, ReadError>,
) -> Result<(Option<DocumentView>, Value), EditError> {
    let current = match (stored, &request.edit) {
        (Ok(view), _) => Some(view),
        (Err(ReadError::Gone { .. }), Edit::MergePatch(_)) => return Err(EditError::Gone),
        (Err(ReadError::NotFound | ReadError::Gone { .. }), _) => None,
        (Err(ReadError::Busy), _) => return Err(EditError::Busy),
        (Err(_), _) => return Err(EditError::Unreadable),
    };
    let (etag, held) = current.as_ref().map(|view| (view.summary.etag, &view.value)).unzip();
    let matches = |wanted: &EtagMatch| etag.is_some_and(|etag| super::etag::matches(wanted, etag));
    let Precondition { if_match, if_none_match } = &request.precondition;
    if if_match.as_ref().is_some_and(|wanted| !matches(wanted))
        || if_none_match.as_ref().is_some_and(matches) && !held.is_some_and(is_incomplete)
    {
        return Err(EditError::Precondition { current: etag });
    }
    let target = match &request.edit {
        Edit::Put(value) => value.clone(),
        Edit::MergePatch(patch) => {
            let mut target = held.cloned().unwrap_or_default();
            merge(&mut target, patch);
            target
        }
        Edit::JsonPatch(_) | Edit::Increment { .. } | Edit::Delete => return Err(EditRefused::TooLarge.into()),
    };
    if held != Some(&target) {
        check_document(&target)?;
    }
    Ok((current, target))
}

struct Steps<'a> {
    handle: &'a Handle,
    editor: &'a Option<Editor>,
    request: &'a EditRequest,
}

impl Steps<'_> {
    /// Fails with [`EditError::Precondition`] if another write comes between two steps.
    async fn run(
        &self,
        current: Option<DocumentView>,
        target: &Value,
        created: &mut bool,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        let id = &self.request.document;
        let (mut etag, held) = match current {
            Some(view) => (view.summary.etag, view.value),
            None => {
                let marked = json!({INCOMPLETE: true});
                match self.edit(conditional(id, Edit::Put(marked.clone()), None)).await? {
                    Ok(edited) => {
                        *created = true;
                        (edited.etag, marked)
                    }
                    Err(error) => return Ok(Err(error)),
                }
            }
        };
        let mut plan = Plan::new(&held, target);
        loop {
            let mut step = conditional(id, Edit::JsonPatch(plan.next_step()), Some(etag));
            if plan.is_done() {
                // A server that holds the last change holds all.
                (step.replicas, step.timeout) = (self.request.replicas, self.request.timeout);
            }
            match self.step(step).await? {
                Ok(edited) if !plan.is_done() => etag = edited.etag,
                outcome => return Ok(outcome.map(|edited| Edited { created: *created, ..edited })),
            }
        }
    }

    /// An interrupted write may be repeated on a server that lacks its steps. Equal keys make the elements that both
    /// insert the same elements, instead of two copies.
    async fn step(&self, request: EditRequest) -> Result<Result<Edited, EditError>, Stopped> {
        let Edit::JsonPatch(patch) = &request.edit else { return self.edit(request).await };
        let key = IdempotencyKey::new(patch.to_string().as_bytes());
        match self.handle.edit_once(self.editor.clone(), request.clone(), key).await? {
            // The document remembers the key from an earlier write of the same value.
            Ok(Edited { changed: false, .. }) => self.edit(request).await,
            outcome => Ok(outcome),
        }
    }

    async fn edit(&self, request: EditRequest) -> Result<Result<Edited, EditError>, Stopped> {
        self.handle.edit_by(self.editor.clone(), request).await
    }
}

/// A request that requires this etag, or else that the document does not exist.
pub(super) fn conditional(id: &DocumentId, edit: Edit, etag: Option<Etag>) -> EditRequest {
    let if_match = etag.map(|etag| EtagMatch::OneOf(vec![etag]));
    let precondition = Precondition { if_match, if_none_match: etag.is_none().then_some(EtagMatch::Any) };
    EditRequest { precondition, ..EditRequest::new(id.clone(), edit) }
}
