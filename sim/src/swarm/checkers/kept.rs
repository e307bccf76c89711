//! An acknowledged edit is visible, shown as a conflict, taken away by a client that saw it, or listed. An edit that
//! every server has shown is not merely listed.

use super::{LOST_DISK, Promise, Verdicts, may_be_gone_from_leaf, name};
use crate::swarm::history::marks;
use crate::swarm::history::{End, History, Write};
use crate::swarm::scenario::{JOBS, LEASES, LEDGERS, Step, Swarm, Verb};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let Some(end) = history.settled() else { return };
    // Otherwise every edit can be merged.
    let may_list =
        swarm.trims() || !history.losses.is_empty() || swarm.users().any(|user| history.has_restricted(user));
    for mut attempts in history.edits().into_values() {
        attempts.retain(|write| write.step.action.leaves_mark() && write.acknowledged().is_some());
        let Some(first) = attempts.first().filter(|first| must_outlive_expiry(history, end, first)) else { continue };
        let step = &first.step;
        if end.shows(step) || history.is_deleted(step) {
            verdicts.hold(Promise::Kept);
        } else if was_everywhere(swarm, history, first) {
            verdicts.breach(Promise::Kept, end.at, step.node, &format!("{} was on every server", name(first)));
        } else if may_list && end.lists(step) {
            verdicts.hold(Promise::Kept);
        } else if is_put_over(history, step) {
            verdicts.excuse(Promise::Kept, "a retried PUT lacked the edit");
        } else if let Some(safe) = attempts.iter().find(|write| is_safe(swarm, history, write)) {
            let fate = if end.lists(step) { "is listed without a cause" } else { "is neither visible nor listed" };
            verdicts.breach(Promise::Kept, end.at, safe.step.node, &format!("{} {fate}", name(safe)));
        } else {
            verdicts.excuse(Promise::Kept, LOST_DISK);
        }
    }
}

/// The edit of a lease counts only if the lease still exists, and was written whole or created only once, before it.
fn must_outlive_expiry(history: &History, end: &End, write: &Write) -> bool {
    if write.step.collection != LEASES {
        return true;
    }
    let may_create = |other: &&Write| other.acknowledged().map_or(!other.is_refused(), |reply| reply.created);
    let beginnings = history.writes_to(&write.step).filter(|it| it.step.action == Verb::Renew || may_create(it));
    let is_earlier = |first: &Write| first.acknowledged().is_some_and(|reply| reply.at < write.sent);
    end.documents.contains_key(&write.step.target())
        && matches!(beginnings.collect::<Vec<_>>()[..], [first] if is_earlier(first))
}

/// A server on an old disk can outrank the cluster if it force-leaves the others. Damage and a restore of the cluster
/// take data from all.
fn was_everywhere(swarm: &Swarm, history: &History, write: &Write) -> bool {
    let (step, stage) = (&write.step, &swarm.stage);
    let is_shown = |server: &usize| history.showing(step).any(|look| look.node == *server);
    [LEDGERS, JOBS].contains(&step.collection.as_str())
        && step.zone.is_none()
        && (history.losses.is_empty()
            || stage.bounds.force_leave_after_ms.is_none() && stage.faults.iter().all(|it| !it.takes_disk_away()))
        && !history.has_operation(&[Verb::RestoreCluster], write.sent)
        && swarm.holders(&step.target()).iter().all(is_shown)
        && !history.may_be_lost(write)
}

fn is_safe(swarm: &Swarm, history: &History, write: &Write) -> bool {
    !history.may_be_lost(write)
        && !may_be_gone_from_leaf(swarm, history, write)
        && !was_only_held_by_leaf(swarm, history, write)
}

/// After a delete or a lost right, a leaf lists only its own edits. A retry that has changed nothing is none of them.
fn was_only_held_by_leaf(swarm: &Swarm, history: &History, retry: &Write) -> bool {
    let others = || history.writes_to(&retry.step).filter(|it| it.step.node != retry.step.node && !it.is_refused());
    let Some(user) = swarm.owner(retry.step.node) else { return false };
    retry.acknowledged().is_some_and(|reply| !reply.changed)
        && others().any(|write| write.step.mark == retry.step.mark && history.may_be_lost(write))
        && (history.has_restricted(user) || others().any(|write| write.step.action == Verb::Delete))
}

/// A PUT names the whole document, so its retry on a server that is ahead removes what the body lacks.
fn is_put_over(history: &History, step: &Step) -> bool {
    let lacks = |write: &Write| write.body.iter().any(|body| !marks::of(body).contains_key(&step.mark));
    history.writes_to(step).any(|write| history.is_retry(write) && !write.is_refused() && lacks(write))
}
