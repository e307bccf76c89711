//! Applies the increments and appends of a refused change.
//!
//! The entry shows the leaf's total and its whole array. Writing those would erase what others have added since. So
//! applying checks that the document lacks the additions, writes the other fields, and then adds again what the leaf
//! had added. A server's unplaced edits have no additions.

use knot_engine::documents::{Actor, AutomergeDocument, CHANGE_BYTES_MAX, DocumentId, Edit, IdempotencyKey, Ttl};
use knot_engine::transfer::{Additions, Scan};
use knot_engine::{EditError, EditRequest};
use knot_formats::pointer::unescape;
use knot_node::handle::Handle;
use serde_json::{Value, json};

use crate::accounts::Access;
use crate::documents::DocumentWriter;
use crate::documents::error::DocumentError;
use crate::documents::write::{Deadline, Mode, WriteOptions};

/// The JSON bytes of the elements that one change appends. A change spends more on small values than JSON does.
const APPEND_BYTES_MAX: usize = CHANGE_BYTES_MAX / 32;

/// Fails if the document may already hold some of the additions, which would then count twice. That happens if the
/// cluster has stored a push whose confirmation never reached the leaf.
///
/// `additions.first` is the actor and sequence number of their first change, which this looks for in the history.
/// Unless `is_certain`, the document may hold the additions without that change.
pub(super) async fn ensure_absent(
    handle: &Handle,
    id: &DocumentId,
    additions: &Additions,
    is_certain: bool,
) -> Result<(), DocumentError> {
    let stored = handle.stored(id.clone()).await?;
    if !is_certain && stored.is_live() {
        return Err(DocumentError::PartlyStored);
    }

    let (actor, first) = additions.first.clone();
    let latest = move |scan: Scan<'_>| stored.greatest_seq::<AutomergeDocument>(scan, &Actor(actor.into()));
    let latest = handle.with_scan(latest).await?.ok_or(EditError::Busy)?;
    if latest < first { Ok(()) } else { Err(DocumentError::PartlyStored) }
}

/// Takes the leaf's additions out of `patched`, so that [`write()`] can add them again.
///
/// `patched` is `current` with the entry's values. Each field with an addition gets the value to add to: the current
/// one if it has the right type, or else the one that the leaf began with.
pub(super) fn leave_out(patched: &mut Value, current: &Value, additions: &Additions) {
    for (pointer, amount) in &additions.amounts {
        let start = counter_start(patched.pointer(pointer), current.pointer(pointer), *amount);
        set(patched, pointer, start);
    }
    for (pointer, elements) in &additions.elements {
        let start = array_start(patched.pointer(pointer), current.pointer(pointer), elements);
        let start = Value::from(start.unwrap_or_default());
        set(patched, pointer, Some(start));
    }
}

/// The value to which `amount` is added. `None` leaves the field out.
fn counter_start(on_leaf: Option<&Value>, current: Option<&Value>, amount: i64) -> Option<Value> {
    // No increment follows, so the field needs no particular type.
    if amount == 0 {
        return current.or(on_leaf).cloned();
    }
    if let Some(counter) = current.and_then(Value::as_i64) {
        return Some(counter.into());
    }

    // An increment creates a missing counter, which adds up with one that another server creates.
    let start = on_leaf?.as_i64()?.checked_sub(amount)?;
    if start == 0 { None } else { Some(start.into()) }
}

/// The array to which `appended` is appended.
fn array_start<'a>(on_leaf: Option<&'a Value>, current: Option<&'a Value>, appended: &[Value]) -> Option<&'a [Value]> {
    match current.and_then(Value::as_array) {
        Some(elements) => Some(elements.as_slice()),
        None => on_leaf?.as_array()?.strip_suffix(appended),
    }
}

/// Writes the additions of the entry `number`. Each edit has an idempotency key, so a second attempt does not repeat
/// it.
pub(super) async fn write(
    writer: &DocumentWriter,
    by: &Access,
    id: &DocumentId,
    number: u64,
    additions: &Additions,
) -> Result<(), DocumentError> {
    let amounts = additions.amounts.iter().filter(|(_, by)| **by != 0);
    let increments = amounts.map(|(pointer, by)| Edit::Increment { pointer: pointer.clone(), by: *by });
    let appends = additions.elements.iter().flat_map(|(pointer, elements)| appends(pointer, elements));
    let edits: Vec<Edit> = increments.chain(appends).collect();

    for (index, edit) in edits.into_iter().enumerate() {
        let key = IdempotencyKey::new(json!(["refused", number, additions.first, index]).to_string().as_bytes());
        let options = WriteOptions {
            mode: Mode::Restore,
            deadline: Deadline::Given(Ttl::Keep),
            key: Some(key),
            ..WriteOptions::default()
        };
        writer.write(by, EditRequest::new(id.clone(), edit), options).await?;
    }
    Ok(())
}

/// JSON Patches that append the elements, and that each fit into a change.
fn appends(pointer: &str, elements: &[Value]) -> Vec<Edit> {
    let mut patches: Vec<Vec<Value>> = Vec::new();
    let mut last_patch_bytes = 0;
    for element in elements {
        let add = json!({"op": "add", "path": format!("{pointer}/-"), "value": element});
        let bytes = element.to_string().len();
        if last_patch_bytes + bytes <= APPEND_BYTES_MAX
            && let Some(patch) = patches.last_mut()
        {
            patch.push(add);
            last_patch_bytes += bytes;
        } else {
            patches.push(vec![add]);
            last_patch_bytes = bytes;
        }
    }
    patches.into_iter().map(|patch| Edit::JsonPatch(patch.into())).collect()
}

/// Sets a field of an existing object. `None` removes the field.
fn set(document: &mut Value, pointer: &str, value: Option<Value>) {
    let Some((parent, field)) = pointer.rsplit_once('/') else { return };
    if let Some(fields) = document.pointer_mut(parent).and_then(Value::as_object_mut) {
        match value {
            Some(value) => fields.insert(unescape(field), value),
            None => fields.remove(&unescape(field)),
        };
    }
}
