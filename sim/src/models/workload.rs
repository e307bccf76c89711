//! The built-in client workload.
//!
//! Each write encodes its id in the value and the change's timestamp, so that checkers can find it in reads and
//! histories.

pub(crate) mod custom;

use std::time::Duration;

use knot_engine::documents::Edit;
use knot_engine::{EditRequest, EtagMatch, Precondition, Wall};
use serde_json::{Value, json};

use crate::scenario::{Action, Operation, zone_mark};

/// The Unix timestamp of write 0.
pub(crate) const WALL_ORIGIN_MS: i64 = 1_800_000_000_000;
/// How long a client waits for peers to hold its write.
pub const REPLICAS_TIMEOUT: Duration = Duration::from_secs(2);
/// Clock offsets are rounded to this step, leaving the low bits for the write id.
// Must be at least `OPERATIONS_MAX`, or write ids wrap around.
const WALL_STEP_MS: i64 = 1 << 20;

/// Encodes a write id as a timestamp.
#[must_use]
pub(crate) fn wall(id: u32, offset_s: i64) -> Wall {
    let steps = (offset_s * 1_000).div_euclid(WALL_STEP_MS);
    Wall(WALL_ORIGIN_MS + steps * WALL_STEP_MS + i64::from(id))
}

/// The inverse of [`wall`]. The time zero names no write: the record of a replay has it if all other times are earlier.
#[must_use]
pub(crate) fn write_of(wall: Wall) -> Option<u32> {
    if wall == Wall(0) {
        return None;
    }
    u32::try_from(wall.0.checked_sub(WALL_ORIGIN_MS)?.rem_euclid(WALL_STEP_MS)).ok()
}

/// The field that write `id` alone writes.
#[must_use]
pub(crate) fn field(id: u32) -> String {
    format!("w{id}")
}

/// The amount that write `id` adds to a counter.
#[must_use]
pub(crate) fn increment_of(id: u32) -> i64 {
    1 + i64::from(id % 7)
}

/// The engine request for an operation; `None` for actions that start with a read.
#[must_use]
pub(crate) fn request(operation: &Operation) -> Option<EditRequest> {
    let own = json!({ field(operation.id): operation.id });
    let nested = json!({ "nest": own });
    let mark = operation.target.zone.as_ref().map(|zone| zone_mark(zone));
    let edit = match operation.action {
        Action::Create => Edit::Put(own),
        Action::CreateNested => Edit::Put(nested),
        Action::Put => Edit::Put(put_value(operation.id, own, mark)),
        Action::Merge => Edit::MergePatch(own),
        Action::Nest => Edit::MergePatch(nested),
        Action::Increment => Edit::Increment { pointer: "/count".to_owned(), by: increment_of(operation.id) },
        Action::Delete => Edit::Delete,
        Action::Patch | Action::Read | Action::Own => return None,
    };

    let mut request = EditRequest::new(operation.target.id(), edit);
    if matches!(operation.action, Action::Create | Action::CreateNested) {
        request.precondition = Precondition { if_match: None, if_none_match: Some(EtagMatch::Any) };
    }
    request.replicas = operation.replicas;
    request.timeout = REPLICAS_TIMEOUT;
    Some(request)
}

/// The value of a put: the write's own field, a field on which all puts conflict, and the marker of a zone's document.
fn put_value(id: u32, own: Value, mark: Option<String>) -> Value {
    let mut value = own;
    value["v"] = id.into();
    if let Some(mark) = mark {
        value["mark"] = mark.into();
    }
    value
}
