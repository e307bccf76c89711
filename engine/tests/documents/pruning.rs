//! A document *prunes* overwritten values while it applies a long history. Only its weight may show that.

use automerge::legacy::ObjectId;
use bytes::Bytes;
use knot_engine::Wall;
use knot_engine::documents::{AutomergeDocument, Document, Edit};
use serde_json::json;

use super::first::{encoded, expanded};
use super::plain_replica::Auto;
use super::rewrites::Rewrites;

/// The history is slow to write, so all cases share it.
#[test]
fn pruning_bounds_the_weight_and_alters_no_value_conflict_or_verdict() {
    let rewrites = Rewrites::new(200, 200);
    rewrites.assert_weight_is_bounded();

    late_changes_merge_alike(&rewrites);
    forged_changes_are_judged_alike(&rewrites);
}

fn late_changes_merge_alike(rewrites: &Rewrites) {
    let into_replaced_row = overwrite(&rewrites.changes[..3], "/rows/0/a");
    assert_eq!(try_on_both(rewrites, &[into_replaced_row]).1, 0);

    let into_overwritten_row = overwrite(&rewrites.changes[..3], "/rows/1/a");
    let (mut merged, refused) = try_on_both(rewrites, &[into_overwritten_row]);
    assert_eq!((merged.conflicts().len(), refused), (1, 0));
}

fn forged_changes_are_judged_alike(rewrites: &Rewrites) {
    let honest = expanded(&overwrite(&rewrites.changes, "/rows/1/a"));
    let [in_pruned_row, on_pruned_number] = ["/rows/0/a", "/rows/1/a"]
        .map(|pointer| expanded(&overwrite(&rewrites.changes[..3], pointer)).operations.remove(0));

    // A number is no container.
    let mut invalid = honest.clone();
    invalid.operations[0].obj = ObjectId::Id(on_pruned_number.pred.iter().next().unwrap().clone());
    assert_eq!(try_on_both(rewrites, &[encoded(invalid)]).1, 1);

    // These changes have seen all rewrites, and still name what was pruned.
    for operation in [in_pruned_row, on_pruned_number] {
        let mut stale = honest.clone();
        stale.operations[0] = operation;
        try_on_both(rewrites, &[encoded(stale)]);
    }
}

/// The change with which a second author overwrites a value, after it has seen only these changes.
fn overwrite(seen: &[Bytes], pointer: &str) -> Bytes {
    let Auto { mut doc, actor, .. } = Auto::new(2);
    doc.apply(seen).unwrap();
    let edit = Edit::JsonPatch(json!([{"op": "replace", "path": pointer, "value": "other"}]));
    doc.edit(&actor, &edit, false, Wall(1)).unwrap().unwrap().chunk
}

/// Asserts that both documents agree. Returns the pruned one, and the number of changes that it has refused.
fn try_on_both(rewrites: &Rewrites, candidates: &[Bytes]) -> (AutomergeDocument, usize) {
    let mut pruned = rewrites.pruned.clone().trial(candidates).unwrap();
    let mut unpruned = rewrites.unpruned.clone().trial(candidates).unwrap();
    assert_eq!(pruned.refused, unpruned.refused);
    assert_eq!(pruned.document.value(), unpruned.document.value());
    assert_eq!(pruned.document.conflicts(), unpruned.document.conflicts());
    (pruned.document, pruned.refused.len())
}
