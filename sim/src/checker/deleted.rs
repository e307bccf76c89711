//! A document is deleted exactly when all its heads are deletes.

use std::collections::BTreeSet;

use knot_engine::ChangeHash;

use super::convergence::Seen;
use super::{Context, Facts, Invariant};
use crate::scenario::Target;

/// The live documents, derived from the changes that the simulator saw the server store (its *tap*), without the
/// engine's index.
pub(super) fn existing(facts: &Facts, node: usize) -> BTreeSet<Target> {
    let held = &facts.tap.nodes[node].durable;
    // Forged changes never apply to honest clients' documents.
    let changes = || held.iter().map(|&number| facts.tap.change(number)).filter(|change| !change.is_forged);
    let deps: BTreeSet<ChangeHash> = changes().flat_map(|change| change.deps.iter().copied()).collect();

    // A head is a change on which no other change depends.
    changes()
        .filter(|change| !change.is_delete && !deps.contains(&change.hash))
        .filter_map(|change| facts.ledger.get(change.write?))
        .map(|write| write.operation.target.clone())
        .collect()
}

/// Checks that a read has a value exactly if the document `exists` according to [`existing`].
pub(super) fn check_deleted(cx: &mut Context<'_>, node: usize, target: &Target, seen: &Seen, exists: bool) {
    if exists != seen.value.is_some() {
        let state = if exists { "exists" } else { "does not exist" };
        cx.report(Invariant::DeletedStaysDeleted, node, || {
            format!("by its changes {} {state}; it reads as {:?}", target.id(), seen.value)
        });
    }
}
