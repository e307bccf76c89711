//! Read-modify-write clients: they draw an edit from the value just read and send it with `If-Match`.

use knot_engine::{EditRequest, EtagMatch, Precondition};
use knot_testkit::Backend;
pub(crate) use knot_testkit::edits::{Base, Drawn, Expected, merged};
use knot_testkit::edits::{draw, predict};
use knot_testkit::laws::board;

use crate::draw::Draw;
use crate::models::workload;
use crate::scenario::{BOARDS, Bounds, DocumentKind, LARGE, Operation, Scenario};

/// Slower links take too long for the largest changes.
const FAST_LINK_BYTES_PER_S: u64 = 10_000_000;

/// Draws the edit of a `patch` operation from `base`, the state that its client has read, and predicts the result.
pub(crate) fn draw_edit(scenario: &Scenario, operation: &Operation, base: &Base, document: DocumentKind) -> Drawn {
    if operation.target.collection == BOARDS {
        return board_edit(operation.id, base, document);
    }

    let large = operation.target.key.starts_with(LARGE) && allows_large_changes(scenario);
    // Every fourth edit reuses the previous draw, to produce identical concurrent edits.
    let is_repeated = document == DocumentKind::Automerge && operation.id % 4 == 3;
    let drawn = operation.id - u32::from(is_repeated);
    draw(&mut Draw::new(scenario.seed, &format!("patch {drawn}")), base, document.into(), large)
}

/// The edit of a *board*: a document with arrays, counters and nested values that exercises the laws of merging.
fn board_edit(id: u32, base: &Base, document: DocumentKind) -> Drawn {
    let (value, precondition) = match base {
        Base::Present(etag, value) => {
            (Some(value), Precondition { if_match: Some(EtagMatch::OneOf(vec![*etag])), if_none_match: None })
        }
        Base::Nothing | Base::Deleted(_) => {
            (None, Precondition { if_match: None, if_none_match: Some(EtagMatch::Any) })
        }
    };

    let edit = board::numbered(id as usize, value);
    let expected = predict(value, &edit, document.into());
    Drawn { edit, precondition, expected }
}

/// Whether servers and links have room for the largest changes.
fn allows_large_changes(scenario: &Scenario) -> bool {
    let defaults = Bounds::default();
    let is_slow = |bytes_per_s: Option<u64>| bytes_per_s.is_some_and(|bytes| bytes < FAST_LINK_BYTES_PER_S);
    scenario.bounds.has_default_queues()
        && scenario.bounds.window_bytes == defaults.window_bytes
        && scenario.bounds.orphan_bytes == defaults.orphan_bytes
        && !scenario.network.links.iter().any(|link| is_slow(link.bytes_per_s))
}

/// The engine request for a drawn edit.
pub(crate) fn request(drawn: &Drawn, operation: &Operation) -> EditRequest {
    EditRequest {
        precondition: drawn.precondition.clone(),
        replicas: operation.replicas,
        timeout: workload::REPLICAS_TIMEOUT,
        ..EditRequest::new(operation.target.id(), drawn.edit.clone())
    }
}

impl From<DocumentKind> for Backend {
    fn from(kind: DocumentKind) -> Self {
        match kind {
            DocumentKind::Model => Self::Model,
            DocumentKind::Automerge => Self::Automerge,
        }
    }
}
