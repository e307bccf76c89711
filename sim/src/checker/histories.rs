//! The histories that whole servers return over HTTP (levels 2 and 3) are complete.
//!
//! Each is compared with the *ledger*, the simulator's list of all client writes and their answers.

use knot_engine::ChangeHash;

use super::acknowledged::must_be_kept;
use super::{ChangeLinks, Context, Invariant};
use crate::models::ledger::Outcome;
use crate::scenario::Target;

/// A final history contains all acknowledged writes, and otherwise only unanswered ones.
pub(crate) fn check_history(cx: &mut Context<'_>, node: usize, target: &Target, changes: &[(ChangeHash, ChangeLinks)]) {
    let facts = cx.facts;
    let acknowledged: Vec<u32> = changes.iter().filter_map(|(hash, _)| facts.write_of(*hash)).collect();

    let lost =
        facts.ledger.writes_to(target).find(|write| must_be_kept(write) && !acknowledged.contains(&write.operation.id));
    if let Some(lost) = lost {
        let write = facts.describe(lost.operation.id);
        cx.report(Invariant::AcknowledgedKept, node, || format!("{write} is not in the history here"));
    }

    // Only an answer identifies a write's change, so the other changes can only be counted.
    let unidentified = changes.len() - acknowledged.len();
    let writes = facts.ledger.writes_to(target);
    let unanswered = writes.filter(|write| matches!(write.outcome, Outcome::Pending | Outcome::Unknown)).count();
    if unidentified > unanswered {
        cx.report(Invariant::NoPhantom, node, || {
            format!("the history of {} has {unidentified} changes of {unanswered} unanswered writes", target.id())
        });
    }
}
