//! Causal consistency: a read of a grow-only document includes the ancestors of every write in it.
//!
//! In a *grow-only* document, each write adds a field named after its id, and nothing is removed. A value thus shows
//! which writes it contains. Their ancestors come from the *tap*, the simulator's record of all stored changes.

use std::collections::BTreeSet;

use super::{Context, Facts, Invariant};
use crate::models::tap::ChangeNo;
use crate::scenario::{Action, Target};

/// Checks a read that shows the fields of the writes in `shown`.
pub(super) fn check_causes(cx: &mut Context<'_>, node: usize, target: &Target, shown: &BTreeSet<u32>) {
    if let Some(id) = missing_ancestor(cx.facts, shown) {
        let write = cx.facts.describe(id);
        cx.report(Invariant::CausalReads, node, || {
            format!("{} lacks {write} but shows a write that depends on it", target.id())
        });
    }
}

/// Walks the change graph back from the shown writes, and returns the first write that is not shown.
fn missing_ancestor(facts: &Facts, shown: &BTreeSet<u32>) -> Option<u32> {
    let mut stack: Vec<ChangeNo> = shown.iter().filter_map(|id| facts.tap.number_of_write(*id)).collect();
    let mut visited: BTreeSet<ChangeNo> = stack.iter().copied().collect();

    while let Some(number) = stack.pop() {
        let change = facts.tap.change(number);
        // An increment has no field of its own that a read could show.
        if let Some(id) = change.write
            && !shown.contains(&id)
            && facts.ledger.get(id).is_some_and(|write| write.operation.action != Action::Increment)
        {
            return Some(id);
        }

        for parent in change.deps.iter().filter_map(|dep| facts.tap.number_of(dep)) {
            if visited.insert(parent) {
                stack.push(parent);
            }
        }
    }
    None
}
