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
const ROOMY_BYTES_PER_S: u64 = 10_000_000;

pub(crate) fn of_operation(scenario: &Scenario, operation: &Operation, base: &Base, document: DocumentKind) -> Drawn {
    if operation.target.collection == BOARDS {
        return of_board(operation.id, base, document);
    }
    let large = operation.target.key.starts_with(LARGE) && is_roomy(scenario);
    // Every fourth edit reuses the previous draw, to produce identical concurrent edits.
    let is_repeated = document == DocumentKind::Automerge && operation.id % 4 == 3;
    let drawn = operation.id - u32::from(is_repeated);
    draw(&mut Draw::new(scenario.seed, &format!("patch {drawn}")), base, document.into(), large)
}

fn of_board(id: u32, base: &Base, document: DocumentKind) -> Drawn {
    let (value, if_match, if_none_match) = match base {
        Base::Present(etag, value) => (Some(value), Some(EtagMatch::OneOf(vec![*etag])), None),
        Base::Nothing | Base::Deleted(_) => (None, None, Some(EtagMatch::Any)),
    };
    let edit = board::numbered(id as usize, value);
    let expected = predict(value, &edit, document.into());
    Drawn { edit, precondition: Precondition { if_match, if_none_match }, expected }
}

/// Whether servers and links have room for the largest changes.
fn is_roomy(scenario: &Scenario) -> bool {
    let usual = Bounds::default();
    let narrow = |bytes_per_s: Option<u64>| bytes_per_s.is_some_and(|bytes| bytes < ROOMY_BYTES_PER_S);
    scenario.bounds.takes_all()
        && scenario.bounds.window_bytes == usual.window_bytes
        && scenario.bounds.orphan_bytes == usual.orphan_bytes
        && !scenario.network.links.iter().any(|link| narrow(link.bytes_per_s))
}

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
