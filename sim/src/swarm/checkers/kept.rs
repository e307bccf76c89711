//! An acknowledged edit is visible, shown as a conflict, removed by a client that saw it, or listed. An edit that
//! every server has shown is not merely listed.
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.
//! An edit is *listed* if a server reports it as unplaced, or a leaf as refused.
//!
//! Each workload has its own documents: *ledgers* only grow; *jobs* are deleted and created again; *leases* expire
//! unless a client renews them.

use super::{EVER, LOST_DISK, Promise, Verdicts, is_restricted_leaf, may_be_gone_from_leaf, may_drop_data, name};
use crate::swarm::history::{FinalState, History, OperatorAction, Write, marks};
use crate::swarm::scenario::{JOBS, LEASES, LEDGERS, Step, Swarm, Verb};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let Some(end) = history.settled() else { return };
    check_entries(swarm, history, end, verdicts);
    check_expired_entries(swarm, history, end, verdicts);

    for mut attempts in history.edits().into_values() {
        attempts.retain(|write| write.step.action.leaves_mark() && write.acknowledged().is_some());
        let Some(first) = attempts.first() else { continue };
        if !must_outlive_expiry(history, end, first) {
            continue;
        }

        let step = &first.step;
        if end.shows(step) || history.is_deleted(step) {
            verdicts.hold(Promise::Kept);
        } else if was_everywhere(swarm, history, first) {
            verdicts.breach(Promise::Kept, end.at, step.node, &format!("{} was on every server", name(first)));
        } else if is_listed_for_a_cause(swarm, history, end, step) {
            verdicts.hold(Promise::Kept);
        } else if is_overwritten_by_retry(history, step) {
            verdicts.excuse(Promise::Kept, "a retried PUT lacked the edit");
        } else if let Some(safe) = attempts.iter().find(|write| is_safe(swarm, history, write)) {
            let fate = if end.lists(step) { "is listed without a cause" } else { "is neither visible nor listed" };
            verdicts.breach(Promise::Kept, end.at, safe.step.node, &format!("{} {fate}", name(safe)));
        } else {
            verdicts.excuse(Promise::Kept, LOST_DISK);
        }
    }
}

/// A machine that drops no data can merge every edit, and may list none.
fn check_entries(swarm: &Swarm, history: &History, end: &FinalState, verdicts: &mut Verdicts) {
    for entry in &end.listed {
        if history.writes.iter().any(|write| entry.has_same_document(&write.step)) {
            let what = format!("entry {} lists {} without a cause", entry.number, entry.document);
            verdicts.judge(
                Promise::Kept,
                may_drop_data(swarm, history, entry.node, end.at),
                None,
                end.at,
                entry.node,
                &what,
            );
        }
    }
}

/// No client deletes a lease, so an edit that arrives after the purge is listed with the whole document. If only `Renew`
/// has created the lease, each of its versions has the field that this write puts.
fn check_expired_entries(swarm: &Swarm, history: &History, end: &FinalState, verdicts: &mut Verdicts) {
    for entry in end.listed.iter().filter(|entry| !entry.value.is_null() && !entry.has_only_losers) {
        let writes = history.writes.iter().filter(|write| entry.has_same_document(&write.step));
        let (puts, patches): (Vec<&Write>, Vec<&Write>) = writes.partition(|write| write.step.action == Verb::Renew);
        let Some(first) = puts.first() else { continue };
        if end.documents.contains_key(&first.step.target()) || patches.iter().any(|patch| patch.may_have_created()) {
            continue;
        }

        // For any other cause, a machine may list only the edited fields.
        if is_restricted_leaf(swarm, history, entry.node, EVER) || !history.losses.is_empty() {
            continue;
        }

        let what = format!("entry {} lists only {} of the expired {}", entry.number, entry.value, entry.document);
        verdicts.judge(Promise::Kept, entry.value[marks::HELD] == true, None, end.at, entry.node, &what);
    }
}

fn is_listed_for_a_cause(swarm: &Swarm, history: &History, end: &FinalState, step: &Step) -> bool {
    end.listed.iter().any(|entry| entry.has(step) && may_drop_data(swarm, history, entry.node, end.at))
}

/// Whether the promise applies to the write although documents expire.
///
/// A lease rightly loses its marks when it expires, or when `Renew`, a PUT, replaces its value. So its edit counts only
/// if the lease still exists, and only one write can have reset it: its creation, acknowledged before the edit.
fn must_outlive_expiry(history: &History, end: &FinalState, write: &Write) -> bool {
    if write.step.collection != LEASES {
        return true;
    }
    if !end.documents.contains_key(&write.step.target()) {
        return false;
    }

    let writes = history.writes_to(&write.step);
    let resets: Vec<&Write> =
        writes.filter(|other| other.step.action == Verb::Renew || other.may_have_created()).collect();
    let [creation] = resets[..] else { return false };
    creation.acknowledged().is_some_and(|reply| reply.at < write.sent)
}

/// Whether every server has shown the edit, and no fault can have removed it from all of them since.
///
/// Listing such an edit is not enough. This stricter rule covers only global ledgers and jobs.
fn was_everywhere(swarm: &Swarm, history: &History, write: &Write) -> bool {
    let step = &write.step;
    if ![LEDGERS, JOBS].contains(&step.collection.as_str()) || step.zone.is_some() {
        return false;
    }

    // A server on an old disk that force-leaves the others trims alone. Its bases, which lack the edit, can then
    // replace the cluster's. Damage and a restore of the cluster also take data from all servers.
    let scenario = &swarm.scenario;
    let may_spread_loss =
        scenario.bounds.force_leave_after_ms.is_some() || scenario.faults.iter().any(|fault| fault.may_lose_data());
    let has_lost_disk = swarm.servers().any(|server| history.has_lost_disk_since(server, write.sent));
    if (may_spread_loss && has_lost_disk) || history.has_restored_cluster_since(write.sent) {
        return false;
    }

    let has_shown = |server: &usize| history.showing(step).any(|lookup| lookup.node == *server);
    swarm.holders(&step.target()).iter().all(has_shown) && !history.may_be_lost(write)
}

/// Whether at least one copy of the write must have survived the faults.
fn is_safe(swarm: &Swarm, history: &History, write: &Write) -> bool {
    !history.may_be_lost(write)
        && !may_be_gone_from_leaf(swarm, history, write)
        && !was_only_held_by_leaf(swarm, history, write)
        && !may_be_purged_from_backup(swarm, history, write)
}

/// Whether the write's only copy can have been in a backup, while the cluster has purged its document. A restored server
/// cannot tell such a write from those that the delete had seen, so it lists none.
fn may_be_purged_from_backup(swarm: &Swarm, history: &History, write: &Write) -> bool {
    let step = &write.step;
    let is_restore = |action: &OperatorAction| {
        matches!(action.step.action, Verb::RestoreServer | Verb::RestoreCluster) && write.sent <= action.at
    };
    let may_be_deleted =
        step.collection == LEASES || history.writes_to(step).any(|other| other.step.action == Verb::Delete);
    swarm.trims()
        && may_be_deleted
        && history.has_lost_disk_since(step.node, write.sent)
        && history.operator_actions.iter().any(is_restore)
}

/// Whether a leaf has acknowledged a retry only because it held another machine's attempt, and both copies can be gone.
///
/// 1. A server stores the first attempt, and syncs it to a leaf.
/// 2. The client retries on that leaf, which already shows the edit, and acknowledges it without a change.
/// 3. The server loses its disk.
/// 4. The leaf drops its copy, because the document is deleted or the leaf's user loses the right to it.
fn was_only_held_by_leaf(swarm: &Swarm, history: &History, retry: &Write) -> bool {
    let step = &retry.step;
    // Only a leaf has an owner.
    let Some(user) = swarm.owner(step.node) else { return false };
    if retry.acknowledged().is_none_or(|reply| reply.changed) {
        return false;
    }

    let elsewhere = || history.writes_to(step).filter(|write| write.step.node != step.node && !write.is_refused());
    if !elsewhere().any(|write| write.step.mark == step.mark && history.may_be_lost(write)) {
        return false;
    }

    // After a delete or a lost right, a leaf lists only its own edits. A retry without a change is none of them.
    history.has_restricted(user, EVER) || elsewhere().any(|write| write.step.action == Verb::Delete)
}

/// Whether a retried PUT can have removed the edit. A PUT names the whole document, so its retry on a server that is
/// ahead removes what the body lacks.
fn is_overwritten_by_retry(history: &History, step: &Step) -> bool {
    let lacks = |write: &Write| write.body.is_some() && !write.puts_mark(step.mark);
    history.writes_to(step).any(|write| history.is_retry(write) && !write.is_refused() && lacks(write))
}
