//! What an acknowledged delete saw stays deleted, unless a write that it did not see revives the document.
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.
//! An edit is *listed* if a server reports it as unplaced, or a leaf as refused.

use super::{LISTED, LOST_DISK, Promise, Verdicts, may_be_gone_from_leaf, name};
use crate::swarm::history::{FinalState, History, Write};
use crate::swarm::scenario::{Swarm, Verb};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let Some(end) = history.settled() else { return };
    for write in &history.writes {
        if write.step.action == Verb::Delete && write.acknowledged().is_some() {
            check_delete(swarm, history, end, write, verdicts);
        }
    }
}

fn check_delete(swarm: &Swarm, history: &History, end: &FinalState, delete: &Write, verdicts: &mut Verdicts) {
    let mut left = end.documents.get(&delete.step.target()).map(|state| state.all_marks()).unwrap_or_default();
    if was_purged(history, delete) {
        // After the purge, not even an unseen write may bring the deleted marks back.
        left.retain(|mark| delete.seen.contains(mark));
    }
    let is_revived = !left.is_subset(&delete.seen);

    if left.is_empty() || is_revived {
        verdicts.hold(Promise::Deleted);
    } else if end.lists_document(&delete.step) {
        verdicts.excuse(Promise::Deleted, LISTED);
    } else if may_be_lost(swarm, history, delete) {
        verdicts.excuse(Promise::Deleted, LOST_DISK);
    } else if left.iter().any(|mark| was_retried(history, delete, *mark)) {
        verdicts.excuse(Promise::Deleted, "a retry can be a write that the delete did not see");
    } else {
        let what = format!("{} is undone: the document has the marks {left:?}", name(delete));
        verdicts.breach(Promise::Deleted, end.at, delete.step.node, &what);
    }
}

/// Whether a fault can have taken the delete from all machines. A leaf keeps no tombstone that the cluster has purged,
/// so it cannot repeat its delete after a restore of the cluster, or of the only server that had it.
fn may_be_lost(swarm: &Swarm, history: &History, delete: &Write) -> bool {
    let has_lost = |server: usize| history.has_lost_document(&delete.step, server, delete.sent..);
    let is_purged_and_lost = swarm.is_leaf(delete.step.node) && swarm.trims() && swarm.servers().any(has_lost);
    is_purged_and_lost
        || history.may_be_lost(delete)
        || may_be_gone_from_leaf(swarm, history, delete)
        || history.has_restored_cluster_since(delete.sent)
}

/// Whether several attempts of the edit with this mark can have reached the deleted document.
fn was_retried(history: &History, delete: &Write, mark: u32) -> bool {
    history.writes_to(&delete.step).filter(|write| write.step.mark == mark && !write.is_refused()).count() > 1
}

/// Whether the delete's server has since forgotten the document, without losing its disk.
fn was_purged(history: &History, delete: &Write) -> bool {
    let step = &delete.step;
    let Some(reply) = &delete.reply else { return false };
    if history.has_lost_document(step, step.node, delete.sent..) {
        return false;
    }

    // A server answers 410 while it has the tombstone, and 404 afterwards.
    let mut lookups = history.reads.iter().filter(|read| read.step.has_same_document(step)).map(|read| &read.lookup);
    lookups.any(|lookup| {
        let is_later = lookup.node == step.node && !lookup.is_on_leaf && reply.at < lookup.sent;
        is_later && lookup.state.as_ref().is_ok_and(|state| state.status == 404)
    })
}
