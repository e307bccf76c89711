//! What an acknowledged delete saw stays deleted, unless a write that it did not see revives the document.

use super::{LISTED, LOST_DISK, Promise, Verdicts, may_be_gone_from_leaf, name};
use crate::swarm::history::{History, Write};
use crate::swarm::scenario::{Swarm, Verb};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let Some(end) = history.settled() else { return };
    let deletes = history.writes.iter().filter(|write| write.step.action == Verb::Delete);
    for delete in deletes.filter(|write| write.acknowledged().is_some()) {
        let left = end.documents.get(&delete.step.target()).map(|state| state.all_marks()).unwrap_or_default();
        let is_retried = |mark: &u32| {
            history.writes_to(&delete.step).filter(|it| it.step.mark == *mark && !it.is_refused()).count() > 1
        };
        // After the purge, not even such a write brings it back.
        let left = if was_purged(history, delete) { &left & &delete.seen } else { left };
        if left.is_empty() || !left.is_subset(&delete.seen) {
            verdicts.hold(Promise::Deleted);
        } else if end.lists_document(&delete.step) {
            verdicts.excuse(Promise::Deleted, LISTED);
        } else if history.may_be_lost(delete)
            || may_be_gone_from_leaf(swarm, history, delete)
            || history.has_operation(&[Verb::RestoreCluster], delete.sent)
        {
            // A leaf keeps no tombstone that the old cluster has purged, so it cannot repeat its delete.
            verdicts.excuse(Promise::Deleted, LOST_DISK);
        } else if left.iter().any(is_retried) {
            verdicts.excuse(Promise::Deleted, "a retry can be a write that the delete did not see");
        } else {
            let what = format!("{} is undone: the document has the marks {left:?}", name(delete));
            verdicts.breach(Promise::Deleted, end.at, delete.step.node, &what);
        }
    }
}

/// Whether the delete's server has since forgotten the document, without losing its disk.
fn was_purged(history: &History, delete: &Write) -> bool {
    let (step, Some(reply)) = (&delete.step, &delete.reply) else { return false };
    let mut looks = history.reads.iter().filter(|read| read.step.has_same_document(step)).map(|read| &read.look);
    looks.any(|look| {
        let is_later = look.node == step.node && !look.is_on_leaf && reply.at < look.sent;
        is_later && look.state.as_ref().is_ok_and(|state| state.status == 404) && !history.may_have_lost_list(delete)
    })
}
