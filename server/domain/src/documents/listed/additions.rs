//! Applies the increments and appends of a refused change.
//!
//! The entry shows the leaf's total and its whole array. Writing those would erase what others have added since. So
//! applying takes two steps: it writes the other fields, and then adds again what the leaf had added.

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

/// Of the elements in one change, as JSON. A change spends more on small values than JSON does.
const APPEND_BYTES_MAX: usize = CHANGE_BYTES_MAX / 32;

/// The cluster may have stored a push whose confirmation never reached the leaf.
pub(super) async fn ensure_absent(
    handle: &Handle,
    id: &DocumentId,
    additions: &Additions,
    is_certain: bool,
) -> Result<(), DocumentError> {
    let (id, (actor, first)) = (id.clone(), additions.first.clone());
    let stored = handle.stored(id).await?;
    if !is_certain && stored.is_live() {
        return Err(DocumentError::PartlyStored);
    }
    let latest = move |scan: Scan<'_>| stored.greatest_seq::<AutomergeDocument>(scan, &Actor(actor.into()));
    let latest = handle.with_scan(latest).await?.ok_or(EditError::Busy)?;
    if latest < first { Ok(()) } else { Err(DocumentError::PartlyStored) }
}

/// `patched` is `current` with the entry's values. Each field with an addition gets the value to add to: the current
/// one if it has the right type, or else the one that the leaf began with.
pub(super) fn leave_out(patched: &mut Value, current: &Value, additions: &Additions) {
    for (pointer, amount) in &additions.amounts {
        if *amount == 0 {
            let value = current.pointer(pointer).or(patched.pointer(pointer)).cloned();
            set(patched, pointer, value);
            continue;
        }
        let start = || patched.pointer(pointer)?.as_i64()?.checked_sub(*amount).filter(|start| *start != 0);
        // An increment creates a missing counter, which adds up with one that another server creates.
        let value = current.pointer(pointer).and_then(Value::as_i64).or_else(start);
        set(patched, pointer, value.map(Value::from));
    }
    for (pointer, elements) in &additions.elements {
        let start = || patched.pointer(pointer)?.as_array()?.strip_suffix(elements.as_slice());
        let array = current.pointer(pointer).and_then(Value::as_array).map(Vec::as_slice).or_else(start);
        let array = Value::from(array.unwrap_or_default());
        set(patched, pointer, Some(array));
    }
}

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
    for (index, edit) in increments.chain(appends).collect::<Vec<_>>().into_iter().enumerate() {
        let key = IdempotencyKey::new(json!(["refused", number, additions.first, index]).to_string().as_bytes());
        let options = WriteOptions {
            mode: Mode::Restore,
            deadline: Deadline::Given(Ttl::Keep),
            key: Some(key),
            recreates: false,
        };
        writer.write(by, EditRequest::new(id.clone(), edit), options).await?;
    }
    Ok(())
}

/// JSON Patches that each fit into a change.
fn appends(pointer: &str, elements: &[Value]) -> Vec<Edit> {
    let (mut patches, mut bytes): (Vec<Vec<Value>>, usize) = (Vec::new(), 0);
    for element in elements {
        let (add, size) =
            (json!({"op": "add", "path": format!("{pointer}/-"), "value": element}), element.to_string().len());
        bytes += size;
        match patches.last_mut().filter(|_| bytes <= APPEND_BYTES_MAX) {
            Some(patch) => patch.push(add),
            None => {
                patches.push(vec![add]);
                bytes = size;
            }
        }
    }
    patches.into_iter().map(|patch| Edit::JsonPatch(patch.into())).collect()
}

/// `None` removes the field.
fn set(document: &mut Value, pointer: &str, value: Option<Value>) {
    let Some((parent, field)) = pointer.rsplit_once('/') else { return };
    if let Some(fields) = document.pointer_mut(parent).and_then(Value::as_object_mut) {
        match value {
            Some(value) => fields.insert(unescape(field), value),
            None => fields.remove(&unescape(field)),
        };
    }
}
