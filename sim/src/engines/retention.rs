//! Observes trims and purges, and force-leaves members that hold them back.
//!
//! A *trim* drops a document's old changes, and a *purge* drops its tombstone. Both wait for all members, so the
//! simulated operator *force-leaves* those that stay away. Nothing here applies to a run without a retention.
//!
//! An *outsider* is a server for which the cluster did not wait, so that its edits may be late. The checkers relax some
//! invariants in a run that has one.

use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::membership::Status;
use knot_engine::{Engine, NodeId, Summary, UnplacedReason};

use super::cluster::Cluster;
use crate::checker;
use crate::checker::account::Accounting;
use crate::checker::convergence::{FinalReads, Gap};
use crate::checker::edited::{Edits, Shown};
use crate::checker::{Context, Facts, Invariant, Referee};
use crate::models::disk::Batch;
use crate::models::network::Process;
use crate::scenario::Target;

/// Records the members and the tombstones that a new process has found on its disk.
pub(super) fn record_start<D: Document>(cluster: &mut Cluster<D>, facts: &mut Facts, node: usize) {
    let Some(trimmed) = &mut facts.trimmed else { return };
    let Some(running) = &cluster.nodes[node].running else { return };

    for member in running.reported.keys() {
        trimmed.awaited.on_listed(node, *member, cluster.now);
    }
    for summary in running.engine.changes_since(0, usize::MAX) {
        record_tombstone(cluster, facts, node, &summary);
    }
}

/// Judges the trims in a batch that is about to reach the disk.
pub(super) fn check_trims<D: Document>(cluster: &Cluster<D>, referee: &mut Referee, node: usize, batch: &Batch) {
    let Facts { trimmed: Some(trimmed), tap, .. } = &mut referee.facts else { return };
    let disk = &cluster.nodes[node].disk;
    for trim in trimmed.lasting.on_persist(tap, cluster.id_of(node), disk, &batch.writes, cluster.now) {
        checker::lasting::check_dropped(&mut referee.at(cluster.now), node, &trim);
    }
}

/// Remembers the heads of a tombstone, which the engine forgets when it purges the document.
pub(super) fn record_tombstone<D: Document>(cluster: &mut Cluster<D>, facts: &Facts, node: usize, summary: &Summary) {
    if facts.trimmed.is_none() {
        return;
    }
    let Some(running) = &mut cluster.nodes[node].running else { return };

    if summary.deleted
        && let Some(heads) = running.engine.heads(&summary.id)
    {
        running.tombstones.insert(summary.id.clone(), heads.to_vec());
    } else {
        running.tombstones.remove(&summary.id);
    }
}

/// Records what a server has trimmed and purged since its last storage event, and judges the purges.
pub(super) fn record_expired<D: Document>(cluster: &mut Cluster<D>, referee: &mut Referee, node: usize) {
    let local = cluster.nodes[node].clock.read(cluster.now);
    let Some(trimmed) = &mut referee.facts.trimmed else { return };
    let Some(running) = &mut cluster.nodes[node].running else { return };

    let before = std::mem::replace(&mut running.history, running.engine.history_status(local));
    let changes = running.history.trimmed_changes - before.trimmed_changes;
    let documents = running.history.purged_documents - before.purged_documents;
    cluster.counts.add_expired(changes, documents);
    if changes > 0 {
        cluster.trace.log(cluster.now, node, || format!("has trimmed {changes} changes"));
    }

    // The status only counts the purges. They hit the tombstones that the engine no longer knows.
    let mut purges = Vec::new();
    if documents > 0 {
        running.tombstones.retain(|id, heads| {
            let is_held = running.engine.heads(id).is_some();
            if !is_held {
                cluster.trace.log(cluster.now, node, || format!("has purged {id}"));
                purges.extend(trimmed.lasting.on_purge(&referee.facts.tap, heads));
                trimmed.purged.entry(node).or_default().append(heads);
            }
            is_held
        });
    }
    for purge in &purges {
        checker::lasting::check_dropped(&mut referee.at(cluster.now), node, purge);
    }

    while let Some(notice) = running.engine.poll_notice() {
        cluster.trace.log(cluster.now, node, || notice.to_string());
    }
    if running.history.damaged > 0 {
        referee.at(cluster.now).report(Invariant::ReplayEqual, node, || "it finds an intact disk damaged".to_owned());
    }
    checker::trimmed::check_not_late(&mut referee.at(cluster.now), node, running.engine.stats());
}

/// Records an outsider if some server has not met all its peers when the first changes expire.
pub(super) fn record_late_join<D: Document>(cluster: &Cluster<D>, referee: &mut Referee) {
    let Some(trimmed) = &mut referee.facts.trimmed else { return };
    let Some(history_ms) = cluster.scenario.bounds.history_ms else { return };

    let now_s = cluster.now.as_micros() / 1_000_000;
    let first_expiry_s = (history_ms / 1_000).max(1);
    if now_s == first_expiry_s {
        let mut running = cluster.nodes.iter().filter_map(|node| node.running.as_ref());
        trimmed.has_outsider |= running.any(|running| running.engine.members().count() < cluster.nodes.len());
    }
}

/// The processes on which the operator force-leaves members: the first running one while faults last, and afterwards
/// all.
pub(super) fn force_leavers<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Vec<Process> {
    if facts.trimmed.is_none() {
        return Vec::new();
    }

    let count = if cluster.now >= cluster.scenario.quiet_at() { usize::MAX } else { 1 };
    (0..cluster.nodes.len()).filter_map(|node| cluster.process_of(node)).take(count).collect()
}

/// The members to force-leave on a server. While faults last, these are the unreachable members that hold trimming
/// back. Afterwards they are the members that never return.
pub(super) fn choose_absent<D: Document>(cluster: &mut Cluster<D>, referee: &mut Referee, by: usize) -> Vec<NodeId> {
    let is_quiet = cluster.now >= cluster.scenario.quiet_at();
    let after = cluster.scenario.bounds.force_leave_after_ms.map(Duration::from_millis);

    // A server takes requests once its start is durable.
    let Some(here) = cluster.active(by).filter(|here| here.tally.batches > 0) else { return Vec::new() };
    let status = here.engine.history_status(cluster.nodes[by].clock.read(cluster.now));
    let is_overdue = !is_quiet && after.is_some_and(|after| status.held_back >= after);
    let mut absent = status.held_back_by;
    absent.retain(|id| here.engine.member(id).is_none_or(|member| member.status != Status::Alive));

    let mut chosen = Vec::new();
    for id in absent {
        let never_returns =
            referee.facts.machines.present(id).is_none_or(|node| is_quiet && cluster.nodes[node].held_down > 0);
        if !never_returns && !is_overdue {
            continue;
        }

        if let Some(trimmed) = &mut referee.facts.trimmed {
            trimmed.awaited.give_up(id);
            // A member that returns has missed stability rounds, so its changes may be late.
            trimmed.has_outsider |= !never_returns;
        }
        cluster.trace.log(cluster.now, by, || format!("force-leaves {id}"));
        cluster.timeline.on_change(cluster.now);
        cluster.calm.interrupt(cluster.now);
        chosen.push(id);
    }
    chosen
}

/// The first overdue purge, trim or unplaced edit.
pub(super) fn retention_gap<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Option<Gap> {
    let versions = cluster.scenario.bounds.retention()?.versions;
    for (node, engine) in cluster.core_engines(facts) {
        let feed = engine.changes_since(0, usize::MAX);
        let overdue = feed.into_iter().find(|summary| keeps_too_much(engine, facts, summary, versions));
        if let Some(Summary { id, changes, deleted, .. }) = overdue {
            let status = engine.history_status(cluster.nodes[node].clock.read(cluster.now));
            let detail =
                format!("{id} keeps changes {}..{changes}, deleted: {deleted}; {status:?}", engine.history_start(&id));
            return Some(Gap { invariant: Invariant::HistoryBounded, node, detail });
        }

        let pending = engine.unplaced(0, usize::MAX).into_iter().find(|edit| edit.reason == UnplacedReason::Pending);
        if let Some(edit) = pending {
            let detail = format!("edits of {} are still pending", edit.document);
            return Some(Gap { invariant: Invariant::HistoryBounded, node, detail });
        }
    }
    None
}

/// Whether a server has yet to purge or trim a document, if it is to keep `versions` versions.
fn keeps_too_much<D: Document>(engine: &Engine<D>, facts: &Facts, summary: &Summary, versions: u32) -> bool {
    let Some(heads) = engine.heads(&summary.id) else { return false };
    // Only a history well over its limit is overdue, and only if no recent concurrent change can prevent the trim.
    let is_long = D::COMPACTS && summary.changes - engine.history_start(&summary.id) > 2 * versions + 2;
    summary.deleted || (is_long && facts.ends_in_chain(heads, versions as usize + 2))
}

/// Compares a read of a trimmed document with the full history.
pub(super) fn check_trimmed_read<D: Document>(
    cluster: &Cluster<D>,
    cx: &mut Context<'_>,
    edits: &mut Edits,
    node: usize,
    target: &Target,
    shown: Shown<'_>,
) {
    if cx.facts.trimmed.is_none() {
        return;
    }
    let Some(running) = &cluster.nodes[node].running else { return };
    edits.watch_edits(target);

    let id = target.id();
    if let Some(heads) = running.engine.heads(&id)
        && running.engine.history_start(&id) > 0
    {
        checker::trimmed::check_full_history::<D>(cx, (node, &id), heads, shown);
    }
}

/// Judges the final reads of a run with a retention.
pub(super) fn audit_trimmed<D: Document>(
    cluster: &Cluster<D>,
    cx: &mut Context<'_>,
    edits: &mut Edits,
    accounting: &mut Accounting,
    reads: &FinalReads,
) {
    let unplaced: Vec<_> =
        cluster.core_engines(cx.facts).flat_map(|(_, engine)| engine.unplaced(0, usize::MAX)).collect();
    for (target, replicas) in reads {
        let Some((node, seen)) = replicas.first() else { continue };
        let Some(running) = &cluster.nodes[*node].running else { continue };
        let id = target.id();
        let heads = running.engine.heads(&id).unwrap_or_default();

        if let Some(etag) = seen.etag {
            let shown = Shown { etag, value: seen.value.as_ref(), revived: None, conflicts: Some(&seen.conflicts) };
            checker::trimmed::check_full_history::<D>(cx, (*node, &id), heads, shown);
        }
        checker::trimmed::audit_trimmed(cx, edits, accounting, target, replicas, heads, &unplaced);
    }
}
