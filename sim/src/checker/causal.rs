//! Causal consistency: a read of a grow-only document includes the ancestors of every write in it.

use std::collections::BTreeSet;

use super::{Context, Invariant};
use crate::models::tap::ChangeNo;
use crate::scenario::{Action, Target};

pub(super) fn check_causes(cx: &mut Context<'_>, node: usize, target: &Target, shown: &BTreeSet<u32>) {
    let mut open: Vec<ChangeNo> = shown.iter().filter_map(|id| cx.facts.tap.number_of_write(*id)).collect();
    let mut seen: BTreeSet<ChangeNo> = open.iter().copied().collect();
    let mut missing = None;
    while let Some(number) = open.pop() {
        let change = cx.facts.tap.change(number);
        let hidden = change.write.filter(|id| !shown.contains(id));
        if let Some(id) = hidden
            && cx.facts.ledger.get(id).is_some_and(|write| write.operation.action != Action::Increment)
        {
            missing = Some(id);
            break;
        }
        let causes = change.deps.iter().filter_map(|dep| cx.facts.tap.number_of(dep));
        open.extend(causes.filter(|cause| seen.insert(*cause)));
    }
    if let Some(id) = missing {
        let write = cx.facts.describe(id);
        cx.report(Invariant::CausalReads, node, || {
            format!("{} lacks {write} but shows a write that depends on it", target.id())
        });
    }
}
