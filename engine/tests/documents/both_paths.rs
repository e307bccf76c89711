//! Creates a document both by the fast path and through Automerge.

use automerge::Change;
use knot_engine::documents::{Actor, Authored, AutomergeDocument, Document, Edit, EditRefused};
use knot_engine::{Boot, NodeId, Wall};
use knot_testkit::replica::id;
use serde_json::json;

type Outcome = Result<Option<Authored>, EditRefused>;

fn opened() -> AutomergeDocument {
    let mut document = AutomergeDocument::new(&id());
    let unopened = document.weight();
    assert_eq!(document.value(), json!({}));
    assert!(document.weight() > unopened, "a read opens the document");
    document
}

pub(super) fn actor() -> Actor {
    Actor::new(NodeId([1; 16]), &Boot([2; 16]), &id(), 0)
}

/// Runs both paths and asserts that they agree.
pub(super) fn create(edit: &Edit, deleted: bool, wall: Wall) -> Outcome {
    let (mut encoded, mut written) = (AutomergeDocument::new(&id()), opened());
    let outcome = encoded.edit(&actor(), edit, deleted, wall);
    assert_eq!(outcome, written.edit(&actor(), edit, deleted, wall));
    match &outcome {
        Ok(Some(Authored { chunk, header })) => {
            assert_eq!(AutomergeDocument::header(chunk).as_ref(), Ok(header));
            let change = Change::try_from(&chunk[..]).unwrap();
            assert_eq!(change.hash().0, header.hash.0);
            assert_eq!(Change::from(change.decode()).raw_bytes(), &chunk[..], "as Automerge encodes it");
            assert!(encoded.weight() >= chunk.len());
        }
        Ok(None) | Err(_) => assert_eq!(encoded.clone().value(), json!({}), "nothing is written"),
    }
    let next = Edit::MergePatch(json!({"next": [1, {"x": null}], "a": {"b": 1}}));
    let after = encoded.clone().edit(&actor(), &next, false, Wall(1));
    assert_eq!(after, written.clone().edit(&actor(), &next, false, Wall(1)), "later edits match too");
    assert_eq!(encoded.value(), written.value());
    outcome
}
