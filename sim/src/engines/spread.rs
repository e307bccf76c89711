//! Schedules the push and repair deadlines of acknowledged writes.
//!
//! In a quiet cluster, the push must reach every replica within a few round trips. If a fault may have lost the push,
//! repair must deliver the write within [`STALL_MAX`] of the recovery.
//!
//! The cluster is *quiet* since its last fault, start or stop. The *ledger* lists the clients' writes, and the *tap*
//! the changes on each disk.
//!
//! The push deadline needs a quiet cluster. The repair deadline needs a *healthy* one: a full mesh on a reliable
//! network, without an active fault. `cluster.calm` tells since when that holds. `quiet_at` is the time at which the
//! scenario's faults end for good.

use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::{Edited, Instant};

use super::cluster::Cluster;
use super::queue::SimEvent;
use crate::checker;
use crate::checker::convergence::STALL_MAX;
use crate::checker::spread::spread_within;
use crate::checker::{Context, Facts};
use crate::models::ledger::Write;
use crate::models::tap::ChangeNo;

/// In a push tree, a change may overtake its dependency and need repair. The push deadline applies only if the document
/// had no other write for this time.
const SOLE_WRITE_FOR: Duration = Duration::from_secs(3);
/// The push deadline applies only while this many of the seed servers, through which the others join, are running.
const RUNNING_SEEDS_MIN: usize = 2;

/// A change whose push is under way.
#[derive(Debug)]
pub(super) struct Spreading {
    number: ChangeNo,
    acknowledged_at: Instant,
}

/// Checks the replica count of an acknowledged write, and schedules the deadlines that apply to it.
pub(super) fn on_acknowledged<D: Document>(
    cluster: &mut Cluster<D>,
    cx: &mut Context<'_>,
    node: usize,
    id: u32,
    edited: &Edited,
) {
    if !edited.changed {
        return;
    }
    let Some(number) = cx.facts.tap.number_of_write(id) else { return };
    if cluster.datagrams_pass() && cluster.scenario.bounds.repairs_at_full_speed() {
        cluster.schedule(cluster.now + STALL_MAX, SimEvent::Overdue(number));
    }

    // The push can be judged only if the streams have had time to open, and no queue drops it.
    let Some((quiet_for, timing)) = cluster.quiet() else { return };
    if quiet_for < timing.stream()
        || !cluster.scenario.bounds.has_default_queues()
        || cluster.active_seeds() < RUNNING_SEEDS_MIN
    {
        return;
    }

    // With little room, a peer drops a change that arrives before its dependencies. Repair delivers it later, but
    // without an acknowledgement.
    if cluster.scenario.bounds.keeps_orphans() {
        let recipients = recipients(cluster, cx.facts, id).into_iter().filter(|recipient| *recipient != node).count();
        checker::spread::check_replicated(cx, node, id, edited, recipients);
    }

    let full_mesh = cluster.is_full_mesh();
    let Some(write) = cx.facts.ledger.get(id) else { return };
    if !full_mesh && has_other_recent_write(cx.facts, write, cluster.now) {
        return;
    }
    let commit = Duration::from_micros(cluster.scenario.disk.commit_max_us);
    let due = cluster.now + spread_within(&timing, commit, full_mesh);
    cluster.schedule(due, SimEvent::Spread(Spreading { number, acknowledged_at: cluster.now }));
}

/// Checks that a push has reached all replicas, unless a fault, start or stop has intervened.
pub(super) fn on_spread_due<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, spreading: &Spreading) {
    let &Spreading { number, acknowledged_at } = spreading;
    if cluster.timeline.changed_at() >= acknowledged_at || cluster.quiet().is_none() {
        return;
    }

    let Some(id) = cx.facts.tap.change(number).write else { return };
    for recipient in recipients(cluster, cx.facts, id) {
        checker::spread::check_spread(cx, recipient, number, cluster.now.since(acknowledged_at));
    }
}

/// After [`STALL_MAX`] without faults, repair must have delivered even a lost push, provided that a running server has
/// it.
pub(super) fn on_overdue<D: Document>(cluster: &mut Cluster<D>, cx: &mut Context<'_>, number: ChangeNo) {
    // From then on, the deadline for settling applies instead.
    if cluster.now >= cluster.scenario.quiet_at() {
        return;
    }

    let is_healthy = !cluster.calm.is_disturbed() && cluster.is_healthy();
    let healthy_for = if is_healthy {
        cluster.now.since(cluster.calm.last_disturbance().max(cluster.calm.changed_at()))
    } else {
        Duration::ZERO
    };
    let allowed = cluster.repair_begins_within();
    if healthy_for < allowed {
        cluster.schedule(cluster.now + (allowed - healthy_for), SimEvent::Overdue(number));
        return;
    }

    let Some(write) = cx.facts.tap.change(number).write.and_then(|id| cx.facts.ledger.get(id)) else {
        return;
    };
    let asked = write.asked;
    let mut recipients = recipients(cluster, cx.facts, write.operation.id);
    if !recipients.iter().any(|recipient| cx.facts.tap.nodes[*recipient].durable.contains(&number)) {
        return;
    }

    // A server that has started since the write is exempt.
    recipients.retain(|recipient| cluster.active(*recipient).is_some_and(|here| here.since <= asked));
    for recipient in recipients {
        checker::spread::check_spread(cx, recipient, number, cluster.now.since(asked));
    }
}

/// The running replicas of a write's document.
fn recipients<D: Document>(cluster: &Cluster<D>, facts: &Facts, id: u32) -> Vec<usize> {
    let Some(write) = facts.ledger.get(id) else { return Vec::new() };
    let target = &write.operation.target;
    let is_replica =
        |node: &usize| target.is_held_in(&cluster.nodes[*node].spec.zone) && cluster.active(*node).is_some();
    (0..cluster.nodes.len()).filter(is_replica).collect()
}

/// Whether the document of `write` has had another write within [`SOLE_WRITE_FOR`].
fn has_other_recent_write(facts: &Facts, write: &Write, now: Instant) -> bool {
    facts.ledger.writes().any(|other| {
        other.operation.target == write.operation.target
            && other.operation.id != write.operation.id
            && now.since(other.asked) < SOLE_WRITE_FOR
    })
}
