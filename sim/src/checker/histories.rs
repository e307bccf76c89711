//! The histories that servers return at levels 2 and 3 are complete.

use knot_engine::ChangeHash;

use super::acknowledged::must_be_kept;
use super::{Context, Invariant, Past};
use crate::models::ledger::Outcome;
use crate::scenario::Target;

/// A final history contains all acknowledged writes, and otherwise only unanswered ones.
pub(crate) fn check_history(cx: &mut Context<'_>, node: usize, target: &Target, changes: &[(ChangeHash, Past)]) {
    let written = |(hash, _): &(ChangeHash, Past)| cx.facts.write_of(*hash);
    let (known, unknown): (Vec<_>, Vec<_>) = changes.iter().map(written).partition(Option::is_some);
    let lost = cx
        .facts
        .ledger
        .writes_to(target)
        .find(|write| must_be_kept(write) && !known.contains(&Some(write.operation.id)));
    if let Some(lost) = lost.map(|write| write.operation.id) {
        let write = cx.facts.describe(lost);
        cx.report(Invariant::AcknowledgedKept, node, || format!("{write} is not in the history here"));
    }
    let may_be = |outcome: &Outcome| matches!(outcome, Outcome::Pending | Outcome::Unknown);
    let unanswered = cx.facts.ledger.writes_to(target).filter(|write| may_be(&write.outcome)).count();
    if unknown.len() > unanswered {
        cx.report(Invariant::NoPhantom, node, || {
            let count = unknown.len();
            format!("the history of {} has {count} changes of {unanswered} unanswered writes", target.id())
        });
    }
}
